"""The Celery app and its task."""

from celery import Celery

from tests.functions.project.calls import call

app = Celery(broker="leasequeue://", backend="leasequeue://")
# Otherwise a nightly cleanup job could take the id of a call.
app.conf.result_expires = None


@app.task(acks_late=True)
def run(name, url):
    return call(name, url)
