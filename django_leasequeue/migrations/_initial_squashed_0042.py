"""Create the schema of migrations 0001 to 0042 in one step, for a new database.

The underscore hides this module from Django's loader. See private_api/squashed_migration.py.
"""

import uuid
from importlib import import_module

import django.db.models.deletion
import django_leasequeue.db
import django_leasequeue.fields
from django.db import migrations, models
from django.db.migrations.recorder import MigrationRecorder

from django_leasequeue.operations import AddPartialIndex, IndexShares, IndexTokens, LeaveRoom, LockRetryMigration, NotifyWorkers, StampChanges, VacuumSooner

cheaper_checks = import_module('django_leasequeue.migrations.0019_cheaper_checks')


class CreateModelWithIndexes(migrations.CreateModel):
    """Create a table without deferring its indexes, so that later operations can change them."""

    def database_forwards(self, app_label, schema_editor, from_state, to_state):
        super().database_forwards(app_label, schema_editor, from_state, to_state)
        while schema_editor.deferred_sql:
            schema_editor.execute(schema_editor.deferred_sql.pop(0), None)


class Migration(LockRetryMigration):
    """A stand-in for the `replaced` migrations, which leaves their rows in django_migrations."""

    def __init__(self, replaced):
        # Django records the last migration by this name, and apply() records the others.
        *self.earlier, last = replaced
        super().__init__(last.name, last.app_label)

    def __str__(self):
        return 'leasequeue.initial_squashed_0042'

    def apply(self, project_state, schema_editor):
        state = super().apply(project_state, schema_editor)
        recorder = MigrationRecorder(schema_editor.connection)
        for migration in self.earlier:
            recorder.record_applied(migration.app_label, migration.name)
        return state

    operations = [
        CreateModelWithIndexes(
            name='Job',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('queue', django_leasequeue.fields.ExactCharField(max_length=100, verbose_name='queue')),
                ('task', django_leasequeue.fields.ExactCharField(max_length=255, verbose_name='task')),
                ('args', django_leasequeue.fields.JSONTextField(default=list, verbose_name='arguments')),
                ('kwargs', django_leasequeue.fields.JSONTextField(default=dict, verbose_name='keyword arguments')),
                ('next_args', django_leasequeue.fields.JSONTextField(null=True, verbose_name='next arguments')),
                ('next_kwargs', django_leasequeue.fields.JSONTextField(null=True, verbose_name='next keyword arguments')),
                ('group', django_leasequeue.fields.ExactCharField(max_length=255, null=True, verbose_name='group')),
                ('priority', models.SmallIntegerField(default=0, verbose_name='priority')),
                ('run_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='run at')),
                ('max_attempts', models.PositiveIntegerField(default=1, verbose_name='max attempts')),
                ('meta', models.JSONField(blank=True, default=dict, verbose_name='meta')),
                ('created_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='created at')),
                ('dedup_id', django_leasequeue.fields.ExactCharField(max_length=510, null=True, verbose_name='dedup id')),
                ('released_dedup_id', django_leasequeue.fields.ExactCharField(max_length=510, null=True, verbose_name='released dedup id')),
                ('dedup_ttl', models.DurationField(null=True, verbose_name='dedup window')),
                ('dedup_until', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='dedup window ends')),
                ('dedup_hold', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=8, verbose_name='dedup hold')),
                ('rerun', models.BooleanField(default=False, verbose_name='rerun')),
                ('suppressed', models.PositiveIntegerField(default=0, verbose_name='suppressed dispatches')),
                ('last_suppressed_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='last suppressed at')),
                ('concurrency_key', django_leasequeue.fields.ExactCharField(max_length=255, null=True, verbose_name='concurrency key')),
                ('blocked', models.SmallIntegerField(default=0, verbose_name='blocked')),
                ('schedule', django_leasequeue.fields.ExactCharField(max_length=255, null=True, verbose_name='schedule')),
                ('tick', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='tick')),
                ('round', models.PositiveIntegerField(default=1, verbose_name='round')),
                ('recoveries', models.PositiveIntegerField(default=0, verbose_name='recoveries')),
                ('lost_alone', models.PositiveIntegerField(default=0, verbose_name='lost alone')),
                ('suspect', models.SmallIntegerField(default=0, verbose_name='suspect')),
                ('errors', django_leasequeue.fields.JSONTextField(default=list, verbose_name='errors')),
                ('progress', django_leasequeue.fields.JSONTextField(null=True, verbose_name='progress')),
                ('cancel_requested_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='cancel requested at')),
                ('worker', models.CharField(blank=True, default='', max_length=255, verbose_name='worker')),
                ('worker_ids', models.TextField(blank=True, default='', verbose_name='worker ids')),
                ('started_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='started at')),
                ('last_attempted_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='last attempted at')),
                ('claims', models.PositiveIntegerField(default=0, verbose_name='claims')),
                ('processing_until', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='processing until')),
                ('processing_token', models.UUIDField(null=True, verbose_name='processing token')),
                ('status', django_leasequeue.fields.ExactCharField(choices=[('pending', 'Pending'), ('running', 'Running'), ('succeeded', 'Succeeded'), ('failed', 'Failed'), ('cancelled', 'Cancelled')], default='pending', max_length=16, verbose_name='status')),
                ('attempts', models.PositiveIntegerField(default=0, verbose_name='attempts')),
                ('last_token', models.UUIDField(null=True, verbose_name='last token')),
                ('result', django_leasequeue.fields.JSONTextField(null=True, verbose_name='result')),
                ('finished_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='finished at')),
                ('concurrency_limit', models.PositiveIntegerField(null=True, verbose_name='concurrency limit')),
                ('dispatched_by', models.CharField(max_length=255, null=True, verbose_name='dispatched by')),
                ('events', models.TextField(null=True, verbose_name='events')),
                ('expires_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='expires at')),
                ('timeout', models.FloatField(null=True, verbose_name='time limit')),
                ('limits', django_leasequeue.fields.JSONTextField(null=True, verbose_name='limits')),
                ('unblocked_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='unblocked at')),
                ('run_seconds', models.FloatField(null=True, verbose_name='run time in seconds')),
                ('run_started_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='run started at')),
                ('trace_context', django_leasequeue.fields.JSONTextField(null=True, verbose_name='trace context')),
                ('nonce', models.BigIntegerField(null=True, verbose_name='nonce')),
                ('superseded_by', models.BigIntegerField(null=True, verbose_name='superseded by')),
                ('redelivered', models.BooleanField(null=True, verbose_name='redelivered')),
            ],
            options={
                'verbose_name': 'job',
                'verbose_name_plural': 'jobs',
                'ordering': ['-id'],
                'indexes': [django_leasequeue.db.PartialIndex(fields=['suspect', 'queue', 'priority', 'run_at', 'id'], name='leasequeue_claim', where={'blocked': 0, 'status': 'pending'}), django_leasequeue.db.PartialIndex(fields=['processing_until', 'id'], name='leasequeue_lease', where={'status': 'running'}), django_leasequeue.db.PartialIndex(fields=['processing_token', 'id'], name='leasequeue_token', where={'status': 'running'}), django_leasequeue.db.PartialIndex(fields=['status', 'queue', 'task', 'finished_at', 'id'], name='leasequeue_finished', where={'finished_at__isnull': False}), django_leasequeue.db.PartialIndex(fields=['group', 'id'], name='leasequeue_group', where={'group__isnull': False}), django_leasequeue.db.PartialIndex(fields=['concurrency_key', 'queue', '-priority', 'run_at', 'id'], name='leasequeue_awaits_slot', where={'blocked': 1}), django_leasequeue.db.PartialIndex(fields=['blocked', 'concurrency_key', 'id'], leading=False, name='leasequeue_keyed', where={'concurrency_key__isnull': False, 'status': 'pending'})],
                'constraints': [models.UniqueConstraint(fields=('queue', 'dedup_id'), name='leasequeue_dedup'), django_leasequeue.db.PartialUnique(fields=('schedule', 'tick'), name='leasequeue_tick', where={'schedule__isnull': False}), models.CheckConstraint(condition=models.Q(models.Q(('processing_token__isnull', False), ('processing_until__isnull', False), ('status', 'running')), models.Q(('processing_token__isnull', True), ('processing_until__isnull', True), ('status__in', ['cancelled', 'failed', 'pending', 'succeeded'])), _connector='OR'), name='leasequeue_running_has_lease'), models.CheckConstraint(condition=models.Q(models.Q(('finished_at__isnull', False), ('status__in', ['cancelled', 'failed', 'succeeded'])), models.Q(('finished_at__isnull', True), ('status__in', ['pending', 'running'])), _connector='OR'), name='leasequeue_final_has_end')],
                'permissions': [('cancel_job', 'Can cancel jobs'), ('retry_job', 'Can run jobs again'), ('run_job', 'Can run delayed jobs now'), ('modify_job', 'Can change jobs that wait'), ('release_job', 'Can take jobs from their workers'), ('view_job_arguments', 'Can see what jobs were given and returned'), ('dispatch_job', 'Can start tasks by hand'), ('signal_job', 'Can send signals to jobs')],
            },
        ),
        CreateModelWithIndexes(
            name='Expiry',
            fields=[
                ('job_id', models.BigIntegerField(primary_key=True, serialize=False)),
                ('check_at', django_leasequeue.fields.UTCDateTimeField()),
            ],
            options={
                'default_permissions': (),
                'indexes': [models.Index(fields=['check_at'], name='leasequeue_expiry_check')],
            },
        ),
        *cheaper_checks.Migration.operations,
        NotifyWorkers(),
        LeaveRoom(),
        # CreateModel would build this index and leasequeue_shared on MySQL and MariaDB too.
        AddPartialIndex(
            model_name='job',
            index=django_leasequeue.db.PartialIndex(fields=['blocked', 'suspect', 'queue', 'priority', 'run_at', 'id'], name='leasequeue_limited', where={'limits__isnull': False, 'status': 'pending'}),
        ),
        StampChanges(),
        IndexTokens(),
        # These columns follow the one that StampChanges adds, as in an upgraded database.
        migrations.AddField(
            model_name='job',
            name='share',
            field=django_leasequeue.fields.ExactCharField(max_length=255, null=True, verbose_name='share'),
        ),
        migrations.AddField(
            model_name='job',
            name='share_weight',
            field=models.SmallIntegerField(null=True, verbose_name='share weight'),
        ),
        migrations.AddField(
            model_name='job',
            name='turn_at',
            field=django_leasequeue.fields.UTCDateTimeField(null=True),
        ),
        migrations.AddField(
            model_name='job',
            name='run_at_before_turn',
            field=django_leasequeue.fields.UTCDateTimeField(null=True),
        ),
        AddPartialIndex(
            model_name='job',
            index=django_leasequeue.db.PartialIndex(fields=['share', 'blocked', 'queue', 'priority', 'run_at', 'id'], name='leasequeue_shared', where={'share__isnull': False, 'status': 'pending'}),
        ),
        IndexShares(),
        migrations.CreateModel(
            name='Worker',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('name', django_leasequeue.fields.ExactCharField(max_length=255, unique=True, verbose_name='name')),
                ('host', models.CharField(max_length=255, verbose_name='host')),
                ('pid', models.PositiveIntegerField(verbose_name='process id')),
                ('queues', django_leasequeue.fields.JSONTextField(default=list, verbose_name='queues')),
                ('exclude', django_leasequeue.fields.JSONTextField(default=list, verbose_name='excluded queues')),
                ('tasks', django_leasequeue.fields.JSONTextField(default=list, verbose_name='tasks')),
                ('versions', django_leasequeue.fields.JSONTextField(default=dict, verbose_name='versions')),
                ('started_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='started at')),
                ('last_seen_at', django_leasequeue.fields.UTCDateTimeField(db_index=True, verbose_name='last seen at')),
                ('stalled_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='stalled at')),
                ('threads', models.IntegerField(null=True, verbose_name='threads')),
                ('busy_threads', models.IntegerField(null=True, verbose_name='busy threads')),
                ('async_tasks', models.IntegerField(null=True, verbose_name='async tasks')),
                ('busy_async_tasks', models.IntegerField(null=True, verbose_name='busy async tasks')),
                ('idle_seconds', models.IntegerField(null=True, verbose_name='idle seconds')),
            ],
            options={
                'verbose_name': 'worker',
                'verbose_name_plural': 'workers',
                'ordering': ['name'],
            },
        ),
        migrations.CreateModel(
            name='Duty',
            fields=[
                ('name', django_leasequeue.fields.ExactCharField(max_length=50, primary_key=True, serialize=False, verbose_name='name')),
                ('holder', models.CharField(blank=True, default='', max_length=255, verbose_name='holder')),
                ('held_until', django_leasequeue.fields.UTCDateTimeField(verbose_name='held until')),
                ('due_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='due at')),
            ],
            options={
                'verbose_name': 'duty',
                'verbose_name_plural': 'duties',
                'ordering': ['name'],
            },
        ),
        migrations.CreateModel(
            name='Queue',
            fields=[
                ('name', django_leasequeue.fields.ExactCharField(max_length=100, primary_key=True, serialize=False, verbose_name='name')),
                ('paused_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='paused at')),
                ('paused_by', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=255, verbose_name='paused by')),
                ('reason', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=500, verbose_name='reason')),
                ('resumed_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='resumed at')),
                ('resumed_by', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=255, verbose_name='resumed by')),
                ('paused_until', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='paused until')),
            ],
            options={
                'verbose_name': 'queue',
                'verbose_name_plural': 'queues',
                'db_table': 'leasequeue_queue',
                'ordering': ['name'],
                'permissions': [('pause_queue', 'Can pause and resume queues')],
                'default_permissions': ('view',),
            },
        ),
        migrations.CreateModel(
            name='Step',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('round', models.PositiveIntegerField(verbose_name='round')),
                ('name', django_leasequeue.fields.ExactCharField(max_length=255, verbose_name='name')),
                ('result', django_leasequeue.fields.JSONTextField(null=True, verbose_name='result')),
                ('seconds', models.FloatField(verbose_name='seconds')),
                ('attempt', models.PositiveIntegerField(verbose_name='attempt')),
                ('worker', models.CharField(max_length=255, verbose_name='worker')),
                ('recorded_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='recorded at')),
                ('job', models.ForeignKey(db_constraint=False, db_index=False, on_delete=django.db.models.deletion.CASCADE, related_name='steps', to='leasequeue.job', verbose_name='job')),
                ('ended_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='ended at')),
                ('kind', django_leasequeue.fields.ExactCharField(max_length=8, null=True, verbose_name='kind')),
                ('signalled_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='signalled at')),
                ('wake_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='wake at')),
                ('details', django_leasequeue.fields.JSONTextField(null=True)),
            ],
            options={
                'verbose_name': 'step',
                'verbose_name_plural': 'steps',
                'ordering': ['id'],
                'constraints': [models.UniqueConstraint(fields=('job', 'round', 'name'), name='leasequeue_step_name')],
            },
        ),
        migrations.CreateModel(
            name='Schedule',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('name', django_leasequeue.fields.ExactCharField(max_length=255, unique=True, verbose_name='name')),
                ('task', django_leasequeue.fields.ExactCharField(max_length=255, verbose_name='task')),
                ('kind', django_leasequeue.fields.ExactCharField(choices=[('cron', 'cron line'), ('every', 'interval')], default='cron', max_length=8, verbose_name='kind')),
                ('expression', django_leasequeue.fields.ExactCharField(max_length=255, verbose_name='expression')),
                ('tz', django_leasequeue.fields.ExactCharField(default='UTC', max_length=64, verbose_name='time zone')),
                ('args', django_leasequeue.fields.JSONTextField(blank=True, default=list, verbose_name='arguments')),
                ('kwargs', django_leasequeue.fields.JSONTextField(blank=True, default=dict, verbose_name='keyword arguments')),
                ('options', django_leasequeue.fields.JSONTextField(blank=True, default=dict, verbose_name='options')),
                ('missed', django_leasequeue.fields.ExactCharField(choices=[('latest', 'run the latest'), ('all', 'run all, up to a cap'), ('none', 'run none')], default='latest', max_length=8, verbose_name='missed ticks')),
                ('cap', models.PositiveIntegerField(default=100, verbose_name='cap')),
                ('overlap', django_leasequeue.fields.ExactCharField(choices=[('skip', 'skip while the last job has not finished'), ('allow', 'allow')], default='skip', max_length=8, verbose_name='overlap')),
                ('starts_at', django_leasequeue.fields.UTCDateTimeField(blank=True, null=True, verbose_name='starts at')),
                ('ends_at', django_leasequeue.fields.UTCDateTimeField(blank=True, null=True, verbose_name='ends at')),
                ('limit', models.PositiveIntegerField(blank=True, null=True, verbose_name='limit')),
                ('origin', django_leasequeue.fields.ExactCharField(default='admin', max_length=8, verbose_name='origin')),
                ('digest', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=64, verbose_name='digest')),
                ('former', django_leasequeue.fields.JSONTextField(blank=True, default=list, verbose_name='former digests')),
                ('seen_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='seen at')),
                ('enabled', models.BooleanField(default=True, verbose_name='enabled')),
                ('paused_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='paused at')),
                ('paused_by', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=255, verbose_name='paused by')),
                ('created_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='created at')),
                ('since', django_leasequeue.fields.UTCDateTimeField(verbose_name='since')),
                ('last_tick', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='last tick')),
                ('next_tick', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='next tick')),
                ('fired', models.PositiveIntegerField(default=0, verbose_name='jobs made')),
                ('last_job', models.BigIntegerField(null=True, verbose_name='last job')),
                ('skipped_tick', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='skipped tick')),
                ('skipped_why', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=500, verbose_name='why')),
                ('problem', django_leasequeue.fields.ExactCharField(blank=True, default='', max_length=1000, verbose_name='problem')),
                ('problem_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='problem since')),
                ('module', django_leasequeue.fields.ExactCharField(max_length=255, null=True, verbose_name='module')),
            ],
            options={
                'verbose_name': 'schedule',
                'verbose_name_plural': 'schedules',
                'ordering': ['name'],
                'permissions': [('pause_schedule', 'Can pause and resume schedules'), ('run_schedule', 'Can run schedules now')],
                'indexes': [django_leasequeue.db.PartialIndex(fields=['next_tick'], name='leasequeue_next_tick', where={'next_tick__isnull': False}), models.Index(fields=['origin', 'enabled', 'seen_at'], name='leasequeue_origin')],
            },
        ),
        migrations.CreateModel(
            name='GroupWait',
            fields=[
                ('job', models.OneToOneField(db_constraint=False, on_delete=django.db.models.deletion.CASCADE, primary_key=True, related_name='group_wait', serialize=False, to='leasequeue.job', verbose_name='job')),
                ('group', django_leasequeue.fields.ExactCharField(max_length=255, verbose_name='group')),
            ],
            options={
                'verbose_name': 'wait for a group',
                'verbose_name_plural': 'waits for groups',
                'indexes': [models.Index(fields=['group', 'job'], name='leasequeue_group_wait')],
            },
        ),
        migrations.CreateModel(
            name='Slots',
            fields=[
                ('key', django_leasequeue.fields.ExactCharField(max_length=255, primary_key=True, serialize=False, verbose_name='concurrency key')),
                ('holders', django_leasequeue.fields.JSONTextField(default=list, verbose_name='holders')),
                ('used_at', django_leasequeue.fields.UTCDateTimeField(verbose_name='used at')),
                ('called_at', django_leasequeue.fields.UTCDateTimeField(null=True, verbose_name='called at')),
            ],
            options={
                'verbose_name': 'slots of a concurrency key',
                'verbose_name_plural': 'slots of concurrency keys',
                'ordering': ['key'],
                'indexes': [models.Index(fields=['used_at'], name='leasequeue_slots_used')],
            },
        ),
        migrations.CreateModel(
            name='Tally',
            fields=[
                ('minute', django_leasequeue.fields.UTCDateTimeField(primary_key=True, serialize=False, verbose_name='minute')),
                ('succeeded', models.PositiveIntegerField(default=0, verbose_name='succeeded')),
                ('failed', models.PositiveIntegerField(default=0, verbose_name='failed')),
                ('cancelled', models.PositiveIntegerField(default=0, verbose_name='cancelled')),
                ('dispatched', models.PositiveIntegerField(null=True, verbose_name='dispatched')),
            ],
            options={
                'verbose_name': 'tally',
                'verbose_name_plural': 'tallies',
                'ordering': ['minute'],
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='Declaration',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('digest', django_leasequeue.fields.ExactCharField(max_length=64, unique=True)),
                ('seen_at', django_leasequeue.fields.UTCDateTimeField()),
                ('fingerprints', models.TextField()),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='Dependency',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('group', django_leasequeue.fields.ExactCharField(max_length=255, null=True, verbose_name='group')),
                ('even_if_failed', models.BooleanField(default=False, verbose_name='even if failed')),
                ('job', models.ForeignKey(db_constraint=False, db_index=False, on_delete=django.db.models.deletion.CASCADE, related_name='dependencies', to='leasequeue.job', verbose_name='job')),
                ('predecessor', models.ForeignKey(db_constraint=False, db_index=False, null=True, on_delete=django.db.models.deletion.DO_NOTHING, related_name='+', to='leasequeue.job', verbose_name='predecessor')),
                ('last_member_id', models.BigIntegerField(null=True)),
                ('member_count', models.PositiveIntegerField(null=True)),
            ],
            options={
                'verbose_name': 'dependency',
                'verbose_name_plural': 'dependencies',
                'default_permissions': (),
                'indexes': [models.Index(fields=['job', 'id'], name='leasequeue_follower'), models.Index(fields=['predecessor', 'job'], name='leasequeue_followed_job'), models.Index(fields=['group', 'job'], name='leasequeue_followed_group')],
            },
        ),
        migrations.CreateModel(
            name='WaitingJob',
            fields=[
                ('id', models.BigAutoField(primary_key=True, serialize=False)),
                ('line', models.BigIntegerField()),
                ('job', models.BigIntegerField()),
                ('queue', django_leasequeue.fields.ExactCharField(max_length=100)),
                ('rank', models.SmallIntegerField()),
                ('due', models.BigIntegerField()),
                ('limit', models.PositiveIntegerField()),
                ('awaits', models.BigIntegerField()),
            ],
            options={
                'default_permissions': (),
                'indexes': [models.Index(fields=['line', 'queue', 'rank', 'due', 'job'], name='leasequeue_line_order'), models.Index(fields=['job'], name='leasequeue_line_job')],
            },
        ),
        migrations.CreateModel(
            name='WaitingLine',
            fields=[
                ('id', models.BigIntegerField(primary_key=True, serialize=False)),
                ('key', django_leasequeue.fields.ExactCharField(max_length=255)),
                ('per', models.FloatField(null=True)),
                ('starts', django_leasequeue.fields.JSONTextField(default=list)),
                ('shared', django_leasequeue.fields.JSONTextField(default=list)),
                ('wake_at', django_leasequeue.fields.UTCDateTimeField(null=True)),
                ('used_at', django_leasequeue.fields.UTCDateTimeField()),
                ('kept_until', django_leasequeue.fields.UTCDateTimeField()),
            ],
            options={
                'db_table': 'leasequeue_waitingline',
                'default_permissions': (),
                'indexes': [models.Index(fields=['wake_at', 'kept_until'], name='leasequeue_line_wake')],
            },
        ),
        migrations.CreateModel(
            name='Dashboard',
            fields=[
            ],
            options={
                'verbose_name': 'Dashboard',
                'verbose_name_plural': 'Dashboard',
                'proxy': True,
                'default_permissions': (),
            },
            bases=('leasequeue.queue',),
        ),
        migrations.CreateModel(
            name='RunCount',
            fields=[
                ('key', django_leasequeue.fields.ExactCharField(default=uuid.uuid4, max_length=36, primary_key=True, serialize=False)),
                ('kind', django_leasequeue.fields.ExactCharField(default='report', max_length=8)),
                ('start', django_leasequeue.fields.UTCDateTimeField()),
                ('counts', django_leasequeue.fields.JSONTextField(default=list)),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='Submission',
            fields=[
                ('id', models.UUIDField(primary_key=True, serialize=False)),
                ('job', models.BigIntegerField(null=True)),
                ('created_at', django_leasequeue.fields.UTCDateTimeField()),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='StackRequest',
            fields=[
                ('id', models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name='ID')),
                ('job_id', models.BigIntegerField()),
                ('token', models.UUIDField()),
                ('worker', models.CharField(max_length=255)),
                ('requested_at', django_leasequeue.fields.UTCDateTimeField()),
                ('received_at', django_leasequeue.fields.UTCDateTimeField(null=True)),
                ('reply', django_leasequeue.fields.JSONTextField(null=True)),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='KnownError',
            fields=[
                ('cause_id', django_leasequeue.fields.ExactCharField(max_length=16, primary_key=True, serialize=False)),
                ('exception_class', django_leasequeue.fields.ExactCharField(max_length=255)),
                ('first_seen_at', django_leasequeue.fields.UTCDateTimeField()),
                ('last_seen_at', django_leasequeue.fields.UTCDateTimeField()),
            ],
            options={
                'default_permissions': (),
            },
        ),
        migrations.CreateModel(
            name='ErrorList',
            fields=[
            ],
            options={
                'verbose_name': 'errors',
                'verbose_name_plural': 'errors',
                'proxy': True,
                'default_permissions': (),
            },
            bases=('leasequeue.queue',),
        ),
        migrations.CreateModel(
            name='GroupList',
            fields=[
            ],
            options={
                'verbose_name': 'job groups',
                'verbose_name_plural': 'job groups',
                'proxy': True,
                'default_permissions': (),
            },
            bases=('leasequeue.queue',),
        ),
        migrations.CreateModel(
            name='TaskList',
            fields=[
            ],
            options={
                'verbose_name': 'tasks',
                'verbose_name_plural': 'tasks',
                'proxy': True,
                'default_permissions': (),
            },
            bases=('leasequeue.queue',),
        ),
        migrations.CreateModel(
            name='TimedWorker',
            fields=[
                ('key', django_leasequeue.fields.ExactCharField(max_length=32, primary_key=True, serialize=False)),
                ('queues', django_leasequeue.fields.JSONTextField(default=list)),
                ('exclude', django_leasequeue.fields.JSONTextField(default=list)),
                ('last_started_at', django_leasequeue.fields.UTCDateTimeField()),
                ('recent_starts', django_leasequeue.fields.JSONTextField(default=list)),
            ],
            options={
                'default_permissions': (),
            },
        ),
        VacuumSooner(),
        VacuumSooner('leasequeue.expiry'),
        VacuumSooner('leasequeue.groupwait'),
        VacuumSooner('leasequeue.waitingjob'),
    ]
