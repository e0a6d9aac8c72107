"""Tests that a wrong example in the manual fails the test of its page."""

import pytest

TEXT = """\
# Title

```python
# shop/tasks.py
from django_leasequeue import task
from shop.models import Order

@task
def get_total(order_id):
    return str(Order.objects.get(pk=order_id).total)
```

## Run it

```pycon
>>> from shop.tasks import get_total
>>> get_total.dispatch(42).job.pk
1
```

```console
$ python manage.py runjobs --drain
...
2026-01-02 03:04:05,678 INFO [9] Job 1 (shop.tasks.get_total) succeeded after 0.004 s
...
$ python manage.py jobs show 1
```
"""


def test_right_output_passes_and_a_task_can_be_redefined(manual):
    page = manual("index.md")
    page.text = TEXT
    page.run("", "", "Run it")
    assert page.exit_codes == [0, 0]


@pytest.mark.parametrize(
    "right, wrong",
    [("\n1\n", "\n2\n"), ("succeeded", "failed"), ("show 1", "show 2"), ("Run", "Try")],
)
def test_wrong_page_fails(manual, right, wrong):
    page = manual("index.md")
    page.text = TEXT.replace(right, wrong)
    with pytest.raises(AssertionError):
        page.run("", "Run it")
