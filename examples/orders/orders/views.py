from django.conf import settings
from django.forms import modelform_factory
from django.http import JsonResponse
from django.views import View

from .models import Order
from .tasks import ship

OrderForm = modelform_factory(Order, fields=["item", "attachment"])


class Orders(View):
    def get(self, request):
        """List the latest orders, or all of them with `?all`."""
        orders = Order.objects.order_by("-id").values()
        if "all" not in request.GET:
            orders = orders[:10]
        return JsonResponse({"version": settings.VERSION, "orders": list(orders)})

    def post(self, request):
        form = OrderForm(request.POST, request.FILES)
        if not form.is_valid():
            return JsonResponse(form.errors, status=400)
        order = form.save()
        ship.delay(order.id)
        return JsonResponse({"version": settings.VERSION, "id": order.id})
