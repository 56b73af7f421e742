"""`nefia cluster transfer-leader` on a standby, while a real worker's job holds the move up."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.lab.hosts import needs_hosts
from tests.trials.running_jobs import Jobs
from tests.waiting import until

pytestmark = [pytest.mark.end_to_end, pytest.mark.netns, needs_hosts]

TRANSFER = ("cluster", "transfer-leader")


def test_one_switchover_is_called_off_and_the_next_is_cut_short(site):
    jobs = Jobs(site)
    leader = jobs.leader()
    standby, third = site.others(leader)
    term = leader.status()["term"]

    def await_wait():
        until(lambda: "worker_awaits_jobs" in str(leader.status()), "the job holds the move up")

    with ThreadPoolExecutor(1) as operator:
        task_id = jobs.begin(leader)
        waiting = operator.submit(standby.refused, *TRANSFER)
        await_wait()
        assert "change_in_progress" in third.refused(*TRANSFER)
        assert "called off" in third.ok(*TRANSFER, "--cancel", "--reason", "wrong day")
        assert "called off: wrong day" in waiting.result()
        assert "nothing was changed" in third.ok(*TRANSFER, "--cancel")
        jobs.finish(task_id, attempts=1)

        task_id = jobs.begin(leader)
        assert leader.status()["term"] == term
        waiting = operator.submit(standby.ok, *TRANSFER)
        await_wait()
        jobs.break_command(leader)
        assert "jobs were interrupted, since app has failed on it" in waiting.result()

    jobs.finish(task_id, attempts=2)
    record = site.record_of_move(to=site.serving(but=leader))
    assert "switchover (app has failed on it 3 times in a row)" in record["detail"]
