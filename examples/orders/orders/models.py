from django.db import models


class Order(models.Model):
    item = models.CharField(max_length=100)
    attachment = models.FileField(blank=True)
    shipped_by = models.IntegerField(null=True)  # the version of the worker
