from django.db import migrations

import django_leasequeue.fields
from django_leasequeue.operations import LockRetryMigration


class Migration(LockRetryMigration):

    dependencies = [
        ('leasequeue', '0042_worker_idle_seconds'),
    ]

    operations = [
        migrations.AddField(
            model_name='job',
            name='next_run_at',
            field=django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='rerun not before'),
        ),
    ]
