"""Huey jobs for ``test_full_cluster.py``."""

from collections.abc import Iterable

from huey import RedisHuey

from full import KIND, URL, delay_s, name_of, perform

huey = RedisHuey("jobs", url=URL)


@huey.task(retries=int(KIND == "retries"))
def job(name: str) -> None:
    perform(name, job)


def send(numbers: Iterable[int]) -> None:
    for number in numbers:
        if delay := delay_s(number):
            job.schedule((name_of(number),), delay=delay)
        else:
            job(name_of(number))
