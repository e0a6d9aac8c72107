from django.db import migrations

from django_leasequeue.operations import IndexTokens, StampChanges


class Migration(migrations.Migration):

    # So that PostgreSQL builds the indexes while jobs are written.
    atomic = False

    dependencies = [
        ('leasequeue', '0035_notify_queue'),
    ]

    operations = [
        StampChanges(),
        IndexTokens(),
    ]
