from manor.data.rehearsal.locks import sum_locks
from manor.model.rehearsal.messages import TableLock


def test_a_sample_counts_until_the_next_and_once_for_all_parts_of_a_table():
    samples = ["10\n", "11.0 5.1 5.2 5.9!\n", "\n", "13.0 5.1! 5.1 5.3\n", "13.5\n", "20 5.3\n", "21 5."]
    tables = {"5.1": "orders", "5.2": "orders", "5.3": "users", "5.4": "idle"}
    assert sum_locks(samples, tables) == [TableLock("orders", 2.5, 0.5), TableLock("users", 0.5, 0)]
