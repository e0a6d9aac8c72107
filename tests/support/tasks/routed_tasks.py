"""Tasks in two queues that dispatch each other."""

from django_leasequeue import task


@task(queue="mail")
def send_mail(remaining):
    if remaining:
        record_mail.dispatch(remaining - 1)


@task
def record_mail(remaining):
    if remaining:
        send_mail.dispatch(remaining - 1)
