"""What Django's ORM, forms and text functions return, and the serializers of Django REST framework."""

from dataclasses import dataclass
from datetime import UTC, date, datetime
from decimal import Decimal
from typing import Any, TypedDict
from uuid import UUID

import django
from django import forms
from django.conf import settings
from django.db import connection, models
from django.http import QueryDict
from django.utils import timezone
from django.utils.html import format_html
from django.utils.translation import gettext_lazy
from rest_framework import serializers

from soaks.apps.values.sample import Sample

settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()
NOON = datetime(2030, 1, 1, 12, tzinfo=UTC)


class Status(models.TextChoices):
    PAID = "paid"


class Priority(models.IntegerChoices):
    HIGH = 1


class Order(models.Model):
    id = models.UUIDField(primary_key=True)
    total = models.DecimalField(max_digits=8, decimal_places=2)
    placed = models.DateTimeField()

    class Meta:
        app_label = "shop"


class OrderRow(TypedDict):
    id: UUID
    total: Decimal
    placed: datetime


class OrderSerializer(serializers.ModelSerializer):
    class Meta:
        model = Order
        fields = ("total", "placed")


class BookingForm(forms.Form):
    day = forms.DateField()
    deposit = forms.DecimalField()


@dataclass
class Booking:
    day: date
    deposit: Decimal


@dataclass
class Notice:
    text: str


@dataclass
class Webhook:
    body: dict[str, Any]


def orders() -> models.QuerySet:
    if not connection.introspection.table_names():
        with connection.schema_editor() as editor:
            editor.create_model(Order)
        Order.objects.create(id=UUID(int=1), total="1.50", placed=NOON)
    return Order.objects.all()


def cleaned_booking() -> dict[str, Any]:
    form = BookingForm({"day": "2030-01-01", "deposit": "1.50"})
    form.full_clean()
    return form.cleaned_data


def checked_order(total: str) -> OrderSerializer:
    serializer = OrderSerializer(data={"total": total, "placed": NOON.isoformat()})
    serializer.is_valid()
    return serializer


SAMPLES = [
    Sample("django_values", list[dict], lambda: list(orders().values())),
    Sample("django_typed_values", list[OrderRow], lambda: list(orders().values())),
    Sample("django_values_list", list[tuple[UUID, Decimal, datetime]], lambda: list(orders().values_list())),
    Sample("django_named_rows", list[tuple], lambda: list(orders().values_list(named=True))),
    Sample("django_ids", list[UUID], lambda: list(orders().values_list("id", flat=True))),
    Sample("django_id_for_text", str, lambda: orders().get().pk),
    Sample("django_id_for_text_in_dataclass", Notice, lambda: Notice(orders().get().pk)),
    Sample("django_aggregate", dict[str, Decimal], lambda: orders().aggregate(models.Sum("total"))),
    Sample("django_model_to_dict", dict[str, Any], lambda: forms.model_to_dict(orders().get())),
    Sample("django_choice", Status, lambda: Status.PAID),
    Sample("django_choice_for_int", int, lambda: Priority.HIGH),
    Sample("django_choice_in_dataclass", Notice, lambda: Notice(Status.PAID)),
    Sample("django_safe_text", str, lambda: format_html("<b>{}</b>", "A & B")),
    Sample("django_safe_text_in_dataclass", Notice, lambda: Notice(format_html("<b>{}</b>", "A & B"))),
    Sample("django_lazy_text", str, lambda: gettext_lazy("Hello")),
    Sample("django_lazy_text_in_dataclass", Notice, lambda: Notice(gettext_lazy("Hello"))),
    Sample("django_local_time", datetime, lambda: timezone.localtime(NOON)),
    Sample("django_query_dict", dict, lambda: QueryDict("tag=a&tag=b")),
    Sample("django_query_dict_in_dataclass", Webhook, lambda: Webhook(QueryDict("tag=a&tag=b"))),
    Sample("django_cleaned_data", dict[str, Any], cleaned_booking),
    Sample("django_cleaned_data_for_dataclass", Booking, cleaned_booking),
    Sample("django_form_errors", dict, lambda: BookingForm({}).errors.get_json_data()),
    Sample("drf_data", dict, lambda: OrderSerializer(orders().get()).data),
    Sample("drf_data_in_dataclass", Webhook, lambda: Webhook(OrderSerializer(orders().get()).data)),
    Sample("drf_many", list[dict], lambda: OrderSerializer(orders(), many=True).data),
    Sample("drf_validated_data", dict[str, Any], lambda: checked_order("1.50").validated_data),
    Sample("drf_errors", dict[str, list[str]], lambda: checked_order("much").errors),
    Sample("drf_errors_in_dataclass", Webhook, lambda: Webhook(checked_order("much").errors)),
]
