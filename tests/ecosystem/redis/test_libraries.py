"""BullMQ, RQ, Celery and redis-py's Lock, as they are published, on two proxies while proxies and a store are killed.

Producers and workers use both proxies. A job counts as acknowledged once its library has returned from enqueueing it.
"""

import contextlib
import itertools
import json
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import jobs
import pytest
import redis
import rq
from cluster import TIMEOUT, Cluster, Process, wait_until
from kombu.exceptions import OperationalError

HERE = Path(__file__).parent
# The jobs that must finish between two faults.
PROGRESS = 20
SHORT_PROGRESS = 3
# Producers pause while this many jobs are unfinished, so that slow workers do not prolong the test.
BACKLOG_MAX = 60
SHORT_BACKLOG_MAX = 20


class JobQueue:
    """A library's producers and workers, one of each for each proxy."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.name = type(self).__name__.lower()
        self.file = cluster.directory / f"{self.name}-done"
        self.file.touch()
        self.acknowledged: set[int] = set()
        # Each producer holds its lock while it enqueues.
        self.gates = [threading.Lock() for _ in cluster.ports]
        self.workers = [self.start_worker(port) for port in cluster.ports]

    def start_worker(self, port: int) -> Process:
        raise NotImplementedError

    def enqueue(self, proxy: int, number: int) -> bool:
        raise NotImplementedError

    def kill_proxy(self, proxy: Process) -> None:
        proxy.kill()

    def result(self) -> int:
        """Runs the job -1, and returns its result."""
        raise NotImplementedError

    def recover(self) -> None:
        """Does what an operator would do after the faults."""

    def done(self) -> set[int]:
        # Like a process supervisor, this restarts the workers that have exited after an error.
        for worker in self.workers:
            worker.restart_if_ended()
        return self.finished()

    def finished(self) -> set[int]:
        return {int(line) for line in self.file.read_text().split()}


class BullMq(JobQueue):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True, "bufsize": 1}
        self.producers = [subprocess.Popen(self.node("produce", port), **pipes) for port in cluster.ports]

    def node(self, role: str, port: int) -> list[str]:
        return ["node", str(HERE / "bullmq.cjs"), role, str(port), str(self.file)]

    def start_worker(self, port: int) -> Process:
        return self.cluster.spawn(f"{self.name}{port}", self.node("work", port))

    def enqueue(self, proxy: int, number: int) -> bool:
        producer = self.producers[proxy]
        print(number, file=producer.stdin)
        return producer.stdout.readline() == "ok\n"

    def result(self) -> int:
        for producer in self.producers:
            producer.communicate(timeout=TIMEOUT)
        return int(subprocess.check_output(self.node("await", self.cluster.ports[0]), timeout=TIMEOUT))


class Rq(JobQueue):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.queues = [rq.Queue(connection=redis.Redis(port=port)) for port in cluster.ports]

    def start_worker(self, port: int) -> Process:
        args = [str(Path(sys.executable).with_name("rq")), "worker", "--url", f"redis://127.0.0.1:{port}", "--path", str(HERE)]
        return self.cluster.spawn(f"{self.name}{port}", [*args, "--worker-class", "rq.worker.SimpleWorker"])

    def enqueue(self, proxy: int, number: int) -> bool:
        try:
            self.queues[proxy].enqueue(jobs.record, str(self.file), number, job_id=f"job{number}")
        except redis.RedisError:
            return False
        return True

    def recover(self) -> None:
        """RQ does not repeat a job whose worker lost its connection. It keeps the job in a list or a registry instead."""
        queue = self.queues[0]
        wait_until("the queue is empty", lambda: self.done() and queue.count == 0)
        # A job moves through these in this order, so it cannot slip between two of the reads.
        places = [queue.intermediate_queue, queue.started_job_registry, queue.failed_job_registry]
        kept = {job for place in places for job in place.get_job_ids()}
        for number in self.acknowledged - self.done():
            assert f"job{number}" in kept
            queue.push_job_id(f"job{number}")

    def result(self) -> int:
        job = self.queues[0].enqueue(jobs.record, str(self.file), -1)
        return job.latest_result(timeout=TIMEOUT).return_value


class Celery(JobQueue):
    def __init__(self, cluster: Cluster) -> None:
        super().__init__(cluster)
        self.apps = [jobs.celery_app(port) for port in cluster.ports]

    def start_worker(self, port: int) -> Process:
        args = [sys.executable, "-m", "celery", "--app", "jobs", "worker", "--concurrency", "2", "--hostname", f"worker{port}"]
        return self.cluster.spawn(f"{self.name}{port}", args, {"PROXY_PORT": str(port), "PYTHONPATH": str(HERE)})

    def enqueue(self, proxy: int, number: int) -> bool:
        try:
            self.apps[proxy].send_task("record", (str(self.file), number), ignore_result=True)
        except (redis.RedisError, OperationalError):
            return False
        return True

    def kill_proxy(self, proxy: Process) -> None:
        """Celery pops a task, and then records it as unacknowledged with a second command. On any Redis server, it loses the task
        if its connection breaks in between. The kill therefore waits until every task is recorded or done."""
        connection = redis.Redis(port=self.cluster.ports[0], db=1)

        def is_recorded() -> bool:
            messages = [json.loads(message)[0] for message in connection.hvals("unacked")]
            running = {int(message["headers"]["argsrepr"].strip(")").split()[-1]) for message in messages}
            return self.acknowledged <= running | self.done()

        with self.gates[0], self.gates[1]:
            wait_until("the workers have recorded their tasks", is_recorded)
            proxy.kill()

    def result(self) -> int:
        # Both workers answer a broadcast, and the result arrives by pub/sub.
        wait_until("both workers answer", lambda: len(self.apps[0].control.ping(timeout=5, limit=2)) == 2)
        return self.apps[0].send_task("record", (str(self.file), -1)).get(timeout=TIMEOUT)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    cluster = Cluster(tmp_path)
    try:
        cluster.start()
        yield cluster
    finally:
        cluster.stop()
        for log in sorted(tmp_path.glob("*.log")):
            print(f"---- {log.name}", *log.read_text(errors="replace").splitlines()[-20:], sep="\n")


def inject_faults(cluster: Cluster, progress: Callable[[], int], kill_proxy: Callable[[Process], None]) -> None:
    """Kills a proxy, the leading store and the other proxy in turn. Work must go on during and after each fault."""

    def wait_for_progress() -> None:
        target = progress() + PROGRESS
        wait_until("more work is done", lambda: progress() >= target)

    for pick in (lambda: cluster.proxies[0], cluster.leader, lambda: cluster.proxies[1]):
        wait_for_progress()
        victim = pick()
        if victim in cluster.proxies:
            kill_proxy(victim)
        else:
            victim.kill()
        wait_for_progress()
        victim.start()
    wait_for_progress()


@contextlib.contextmanager
def producing(queue: JobQueue, backlog_max: int) -> Iterator[None]:
    """Enqueues jobs through each proxy in the background."""
    numbers, stopped = itertools.count(), threading.Event()

    def produce(proxy: int) -> None:
        while not stopped.wait(0.1):
            if len(queue.acknowledged - queue.finished()) >= backlog_max:
                continue
            with queue.gates[proxy]:
                number = next(numbers)
                if queue.enqueue(proxy, number):
                    queue.acknowledged.add(number)

    producers = [threading.Thread(target=produce, args=(proxy,), daemon=True) for proxy in range(len(queue.gates))]
    for producer in producers:
        producer.start()
    try:
        yield
    finally:
        stopped.set()
    for producer in producers:
        producer.join()


def test_all_queues_share_one_round_of_kills(cluster: Cluster) -> None:
    """The short run for CI: all libraries at once, with one kill of a proxy and one of the leading store."""
    bullmq, celery = BullMq(cluster), Celery(cluster)
    queues = [bullmq, Rq(cluster), celery]

    def wait_for_progress() -> None:
        targets = [len(queue.done()) + SHORT_PROGRESS for queue in queues]
        wait_until("each library does more work", lambda: all(len(q.done()) >= n for q, n in zip(queues, targets, strict=True)))

    with contextlib.ExitStack() as stack:
        for queue in queues:
            stack.enter_context(producing(queue, SHORT_BACKLOG_MAX))
        wait_for_progress()
        # Celery can take minutes to repeat an interrupted task, so it is idle at this kill.
        with celery.gates[0], celery.gates[1]:
            wait_until("Celery has run its tasks", lambda: celery.acknowledged <= celery.done())
            cluster.proxies[0].kill()
        wait_for_progress()
        cluster.proxies[0].start()
        cluster.leader().kill()
        wait_for_progress()
    for queue in queues:
        queue.recover()
    wait_until("every acknowledged job has run", lambda: all(queue.acknowledged <= queue.done() for queue in queues))
    assert bullmq.result() == -1


@pytest.mark.parametrize("library", [BullMq, Rq, Celery])
def test_no_acknowledged_job_is_lost(cluster: Cluster, library: type[JobQueue]) -> None:
    queue = library(cluster)
    with producing(queue, BACKLOG_MAX):
        inject_faults(cluster, lambda: len(queue.done()), queue.kill_proxy)
    queue.recover()
    wait_until("every acknowledged job has run", lambda: queue.acknowledged <= queue.done())
    assert queue.result() == -1
    print(f"{len(queue.acknowledged)} jobs were acknowledged and ran")


def test_a_lock_has_one_holder(cluster: Cluster) -> None:
    lease, stopped = 5, threading.Event()
    # When each holder knew that it had the lock, and until when it relied on that.
    holds: list[tuple[float, float]] = []

    def contend(port: int) -> None:
        connection = redis.Redis(port=port, socket_timeout=None)
        while not stopped.wait(0.02):
            lock, asked = connection.lock("lock", timeout=lease), time.monotonic()
            try:
                if lock.acquire(blocking=False):
                    acquired = time.monotonic()
                    time.sleep(0.02)
                    holds.append((acquired, min(time.monotonic(), asked + lease)))
                    lock.extend(1)
                    lock.release()
            except redis.RedisError:
                pass

    threads = [threading.Thread(target=contend, args=(port,), daemon=True) for port in cluster.ports * 2]
    for thread in threads:
        thread.start()
    try:
        inject_faults(cluster, lambda: len(holds), Process.kill)
    finally:
        stopped.set()
    valid = sorted(hold for hold in holds if hold[0] < hold[1])
    assert len(valid) >= PROGRESS
    assert [pair for pair in itertools.pairwise(valid) if pair[1][0] < pair[0][1]] == []
