"""Only an update that a crash has hidden from a polling relay excuses its rows."""

from __future__ import annotations

from tests.system.updates import Updates


def test_update_without_a_crash_excuses_nothing():
    updates = Updates()

    updates.note_update({1})
    updates.note_polling(has_read=False)

    assert updates.like_copies == set()


def test_crash_excuses_only_the_rows_of_unread_updates():
    updates = Updates()
    updates.note_update({1, 2})
    updates.note_polling(has_read=True)
    updates.note_update({2, 3})

    updates.note_crash()
    updates.note_update({4})
    updates.note_polling(has_read=True)

    assert updates.like_copies == {2, 3}


def test_rows_are_excused_from_the_next_poll_until_a_replay():
    updates = Updates()
    updates.note_update({1})
    updates.note_crash()
    assert updates.like_copies == set()

    updates.note_polling(has_read=True)
    assert updates.like_copies == {1}

    updates.note_replay()
    assert updates.like_copies == set()
