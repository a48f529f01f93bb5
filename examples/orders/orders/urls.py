from django.urls import path

from .views import Orders

urlpatterns = [path("", Orders.as_view())]
