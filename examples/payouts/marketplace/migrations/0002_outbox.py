from pathlib import Path

from django.db import migrations

# The output of `tenure guard sql sqlite`.
SQL = Path(__file__).with_name("outbox.sql").read_text()


class Migration(migrations.Migration):
    dependencies = [("marketplace", "0001_initial")]
    operations = [migrations.RunSQL(SQL, reverse_sql=migrations.RunSQL.noop)]
