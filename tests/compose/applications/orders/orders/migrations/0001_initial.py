from django.db import migrations


class Migration(migrations.Migration):
    operations = (migrations.RunSQL("create table orders (item text primary key, shipped_by integer)"),)
