import uuid

from django.db import migrations, models

import django_leasequeue.fields
from django_leasequeue.operations import LockRetryMigration


class Migration(LockRetryMigration):

    dependencies = [
        ('leasequeue', '0047_one_group_state'),
    ]

    operations = [
        migrations.CreateModel(
            name='SkippedMember',
            fields=[
                ('id', models.UUIDField(default=uuid.uuid4, primary_key=True, serialize=False)),
                ('group', django_leasequeue.fields.ExactCharField(max_length=255)),
                ('job_id', models.BigIntegerField()),
            ],
            options={
                'default_permissions': (),
                'indexes': [models.Index(fields=['group', 'job_id'], name='leasequeue_skipped_member'), models.Index(fields=['job_id'], name='leasequeue_skipped_holder')],
            },
        ),
    ]
