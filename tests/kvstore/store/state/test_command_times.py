"""The fair queue's estimate of a command's duration recovers once the command is fast again."""

from kvstore.store.state.local.command_times import LONG_MEAN_S, MEAN_AGE_S, CommandTimes


def test_one_slow_call_does_not_keep_a_command_classified_as_slow():
    times = CommandTimes()

    for took_s in (4.0, *[0.0001] * 30):
        times.update_mean(b"EVAL", took_s)

    assert times.means_s[b"EVAL"] < LONG_MEAN_S


def test_timing_statistics_expire_later_for_slow_commands_than_for_fast_commands():
    times = CommandTimes()
    for name, took_s in (b"SET", 0.001), (b"ZADD", 0.001), (b"EVAL", 3 * MEAN_AGE_S):
        times.update_mean(name, took_s)
    times.expire_means(0)

    times.update_mean(b"ZADD", 0.002)
    times.expire_means(MEAN_AGE_S)
    assert [*times.means_s] == [b"ZADD", b"EVAL"]
    times.expire_means(6 * MEAN_AGE_S)
    assert times.means_s == {}
