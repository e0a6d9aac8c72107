from django.db import migrations, models


class Migration(migrations.Migration):

    dependencies = [
        ('leasequeue', '0041_step_details'),
    ]

    operations = [
        migrations.AddField(
            model_name='worker',
            name='idle_seconds',
            field=models.IntegerField(null=True, verbose_name='idle seconds'),
        ),
    ]
