"""The job that the workers of RQ and Celery run. It appends its number to a file, so the record does not depend on the pool."""

import os
import time

from celery import Celery


def record(path: str, number: int) -> int:
    time.sleep(0.02)
    with open(path, "a") as done:
        done.write(f"{number}\n")
    return number


def celery_app(port: int) -> Celery:
    url = f"redis://127.0.0.1:{port}/1"
    app = Celery("jobs", broker=url, backend=url, set_as_current=False)
    # These are Celery's settings for running a task again after its worker has lost the connection.
    app.conf.update(task_acks_late=True, broker_transport_options={"visibility_timeout": 10})
    app.task(name="record")(record)
    return app


if "PROXY_PORT" in os.environ:
    app = celery_app(int(os.environ["PROXY_PORT"]))
