from django.apps import AppConfig
from django.db import connection
from django.db.models.signals import post_migrate


def count_migration_run(**_):
    with connection.cursor() as cursor:
        cursor.execute("insert into migration_runs values (now())")


class ShopConfig(AppConfig):
    name = "shop"

    def ready(self):
        post_migrate.connect(count_migration_run, sender=self.apps.get_app_config("sessions"))
