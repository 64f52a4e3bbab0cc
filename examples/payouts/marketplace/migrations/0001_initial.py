import uuid

import django.db.models.deletion
from django.db import migrations, models


class Migration(migrations.Migration):
    initial = True

    dependencies = []

    operations = [
        migrations.CreateModel(
            name="Run",
            fields=[
                ("day", models.DateField(primary_key=True, serialize=False)),
                ("is_reported", models.BooleanField(default=False)),
            ],
        ),
        migrations.CreateModel(
            name="Seller",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("reference", models.UUIDField(default=uuid.uuid4, unique=True)),
                ("email", models.EmailField(max_length=254)),
                ("account", models.CharField(max_length=34)),
                ("balance", models.PositiveBigIntegerField(default=0)),
            ],
        ),
        migrations.CreateModel(
            name="Payout",
            fields=[
                ("key", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("account", models.CharField(max_length=34)),
                ("cents", models.PositiveBigIntegerField()),
                (
                    "state",
                    models.CharField(
                        choices=[("open", "Open"), ("paid", "Paid"), ("refunded", "Refunded")],
                        default="open",
                        max_length=8,
                    ),
                ),
                ("transfer_id", models.CharField(blank=True, max_length=64)),
                ("run", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="marketplace.run")),
                ("seller", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="marketplace.seller")),
            ],
        ),
        migrations.CreateModel(
            name="Order",
            fields=[
                ("id", models.CharField(max_length=64, primary_key=True, serialize=False)),
                ("cents", models.PositiveBigIntegerField()),
                ("seller", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="marketplace.seller")),
            ],
        ),
        migrations.CreateModel(
            name="Entry",
            fields=[
                ("id", models.BigAutoField(auto_created=True, primary_key=True, serialize=False, verbose_name="ID")),
                ("reference", models.CharField(max_length=100, unique=True)),
                ("cents", models.BigIntegerField()),
                ("seller", models.ForeignKey(on_delete=django.db.models.deletion.PROTECT, to="marketplace.seller")),
            ],
        ),
    ]
