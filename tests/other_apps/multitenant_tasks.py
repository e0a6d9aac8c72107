from django_multitenant.utils import get_current_tenant, set_current_tenant

from django_leasequeue import task


@task
def switch_tenant(tenant):
    """Set the current tenant, and return the previous one."""
    previous = get_current_tenant()
    set_current_tenant(tenant)
    return previous
