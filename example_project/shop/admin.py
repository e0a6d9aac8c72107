from django.contrib import admin, messages
from shop.models import Order, Product, SalesReport, Stocktake, WholesaleOrder
from shop.orders import decide_wholesale_order, place_wholesale_order


@admin.register(Product)
class ProductAdmin(admin.ModelAdmin):
    list_display = ["name", "price", "stock"]


@admin.register(Order)
class OrderAdmin(admin.ModelAdmin):
    list_display = ["__str__", "email", "product", "quantity", "bookings", "receipts"]
    list_select_related = ["product"]


@admin.register(WholesaleOrder)
class WholesaleOrderAdmin(admin.ModelAdmin):
    list_display = ["__str__", "email", "product", "quantity", "status", "approved"]
    list_select_related = ["product"]
    readonly_fields = ["status", "approved", "decided_by", "job"]
    actions = ["approve", "decline"]

    def get_readonly_fields(self, request, obj=None):
        if obj is None:
            return self.readonly_fields
        return ["product", "quantity", "return_period", *self.readonly_fields]

    def save_model(self, request, obj, form, change):
        if change:
            # Saving all fields could overwrite a status that the job has just set.
            obj.save(update_fields=form.changed_data)
        else:
            place_wholesale_order(obj)

    @admin.action(description="Approve selected orders", permissions=["change"])
    def approve(self, request, queryset):
        self.decide(request, queryset, approved=True)

    @admin.action(description="Decline selected orders", permissions=["change"])
    def decline(self, request, queryset):
        self.decide(request, queryset, approved=False)

    def decide(self, request, orders, *, approved):
        username = request.user.get_username()
        decision = "approved" if approved else "declined"
        for order in orders:
            if decide_wholesale_order(order, approved=approved, by=username):
                messages.success(request, f"{order} was {decision}.")
            else:
                messages.error(request, f"{order} no longer awaits a decision.")


@admin.register(SalesReport)
class SalesReportAdmin(admin.ModelAdmin):
    list_display = ["__str__", "tries", "text"]


@admin.register(Stocktake)
class StocktakeAdmin(admin.ModelAdmin):
    list_display = ["__str__", "counted", "shelves", "tries"]
