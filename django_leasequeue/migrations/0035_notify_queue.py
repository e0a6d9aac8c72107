from django.db import migrations

from django_leasequeue.operations import UpdateNotifyTriggers


class Migration(migrations.Migration):

    dependencies = [
        ('leasequeue', '0034_vacuum_sooner'),
    ]

    operations = [
        UpdateNotifyTriggers(),
    ]
