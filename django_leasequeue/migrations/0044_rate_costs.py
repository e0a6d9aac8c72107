from django.db import migrations, models

import django_leasequeue.fields
from django_leasequeue.operations import LockRetryMigration


class Migration(LockRetryMigration):

    dependencies = [
        ('leasequeue', '0043_job_next_run_at'),
    ]

    operations = [
        migrations.AddField(
            model_name='waitingline',
            name='reservation',
            field=django_leasequeue.fields.JSONTextField(null=True),
        ),
        migrations.AddField(
            model_name='waitingjob',
            name='cost',
            field=models.IntegerField(null=True),
        ),
    ]
