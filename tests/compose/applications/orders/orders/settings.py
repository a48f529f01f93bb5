import os

VERSION = 1

SECRET_KEY = "not-a-secret"
ALLOWED_HOSTS = ["*"]
ROOT_URLCONF = "orders.urls"
INSTALLED_APPS = ["django.contrib.staticfiles", "orders"]
STATIC_URL = "/static/"
STATIC_ROOT = "/app/static"
TIME_ZONE = None
DATABASES = {
    "default": {
        "ENGINE": "django.db.backends.postgresql",
        "HOST": os.environ["POSTGRES_HOST"],
        "NAME": "orders",
        "USER": "orders",
        "PASSWORD": os.environ["POSTGRES_PASSWORD"],
    }
}
