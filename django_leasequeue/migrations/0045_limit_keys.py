from django.db import migrations, models

import django_leasequeue.fields
from django_leasequeue.operations import LockRetryMigration


class Migration(LockRetryMigration):

    dependencies = [
        ('leasequeue', '0044_rate_costs'),
    ]

    operations = [
        migrations.CreateModel(
            name='LimitKey',
            fields=[
                ('id', models.BigIntegerField(primary_key=True, serialize=False)),
                ('key', django_leasequeue.fields.ExactCharField(max_length=255, verbose_name='key')),
                ('per', models.FloatField(null=True, verbose_name='period')),
                ('task', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=255, verbose_name='task')),
                ('paused_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='paused at')),
                ('paused_until', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='paused until')),
                ('paused_by', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=255, verbose_name='paused by')),
                ('reason', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=500, verbose_name='reason')),
                ('limit', models.PositiveIntegerField(null=True, verbose_name='limit')),
                ('overridden_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='overridden at')),
                ('overridden_by', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=255, verbose_name='overridden by')),
                ('override_reason', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=500, verbose_name='reason for the override')),
                ('changed_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='changed at')),
                ('changed_by', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=255, verbose_name='changed by')),
                ('wake_at', django_leasequeue.fields.UTCDateTimeField(null=True)),
            ],
            options={
                'verbose_name': 'limit key',
                'verbose_name_plural': 'limit keys',
                'db_table': 'leasequeue_limitkey',
                'permissions': [('change_limits', 'Can pause keys and tasks, and change limits')],
                'default_permissions': (),
            },
        ),
        migrations.AddIndex(
            model_name='waitingline',
            index=models.Index(fields=['key'], name='leasequeue_line_key'),
        ),
        migrations.AddIndex(
            model_name='limitkey',
            index=models.Index(fields=['key'], name='leasequeue_limitkey_key'),
        ),
        migrations.AddIndex(
            model_name='limitkey',
            index=models.Index(fields=['task'], name='leasequeue_limitkey_task'),
        ),
        migrations.AddIndex(
            model_name='limitkey',
            index=models.Index(fields=['paused_until'], name='leasequeue_limitkey_pause'),
        ),
        migrations.AddIndex(
            model_name='limitkey',
            index=models.Index(fields=['wake_at'], name='leasequeue_limitkey_wake'),
        ),
        migrations.CreateModel(
            name='LimitList',
            fields=[
            ],
            options={
                'verbose_name': 'limits',
                'verbose_name_plural': 'limits',
                'proxy': True,
                'default_permissions': (),
                'indexes': [],
                'constraints': [],
            },
            bases=('leasequeue.queue',),
        ),
    ]
