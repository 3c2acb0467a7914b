"""Edits a new Wagtail project: ``delete N`` publishes pages and images and deletes them at once, ``edit N`` publishes
pages that stay, and ``compare`` tells what a rebuild changes in the indexes."""

import json
import sys

import django

django.setup()

from django.core.files.base import ContentFile  # noqa: E402
from django.core.files.storage import default_storage  # noqa: E402
from django.core.management import call_command  # noqa: E402
from home.models import HomePage  # noqa: E402
from wagtail.images import get_image_model  # noqa: E402
from wagtail.models import ReferenceIndex  # noqa: E402
from wagtail.search.models import IndexEntry  # noqa: E402

PICTURE = b'<svg xmlns="http://www.w3.org/2000/svg" width="8" height="8"><rect width="8" height="8"/></svg>'


def publish(title: str) -> HomePage:
    home = HomePage.objects.get(depth=2)
    page = home.add_child(instance=HomePage(title=title))
    page.title = f"{title}, edited"
    page.save_revision().publish()
    return page


def delete(count: int) -> None:
    for number in range(count):
        picture = ContentFile(PICTURE, f"{number}.svg")
        image = get_image_model().objects.create(title=f"Image {number}", file=picture, width=8, height=8)
        publish(f"Deleted {number}").delete()
        image.delete()


def edit(count: int) -> None:
    for number in range(count):
        publish(f"Page {number}")


def compare() -> None:
    before, files = _entries(), default_storage.listdir("original_images")[1]
    call_command("update_index", verbosity=0)
    call_command("rebuild_references_index", verbosity=0)
    after = _entries()
    print(json.dumps({"entries": len(after), "wrong": sorted(map(str, before ^ after)), "files": files}))


def _entries() -> set[tuple[object, ...]]:
    # A title's weight depends on the length of all titles at that time.
    search = [field.name for field in IndexEntry._meta.concrete_fields if field.name not in ("id", "title_norm")]
    references = [field.name for field in ReferenceIndex._meta.concrete_fields if field.name != "id"]
    return {*IndexEntry.objects.values_list(*search), *ReferenceIndex.objects.values_list(*references)}


{"delete": delete, "edit": edit, "compare": compare}[sys.argv[1]](*map(int, sys.argv[2:]))
