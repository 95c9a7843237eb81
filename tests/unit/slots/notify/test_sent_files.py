"""Open alarms survive a restart, unless their files cannot be trusted."""

import pytest

from slots.alarm_tracker import AlarmState
from slots.notify.notice import Message
from slots.notify.sent_files import SentFiles
from slots.state import Level
from tests.unit.slots.notify.notices import notice
from tests.unit.slots.readings import at

RAISED = Message(AlarmState.RAISED, notice("../ü"), Level.OK, at(1))


@pytest.fixture
def file(tmp_path, monkeypatch):
    monkeypatch.setenv("RUNTIME_DIRECTORY", str(tmp_path))
    SentFiles("s3cr3t").record(RAISED)
    (path,) = tmp_path.glob("*/*")
    return path


def test_alarm_is_kept_for_its_destination_without_the_url(file):
    assert SentFiles("s3cr3t").read() == {RAISED.notice.key: RAISED}
    assert not SentFiles("other").read()
    assert "s3cr3t" not in file.name + file.read_text()


@pytest.mark.parametrize("content", ["", "[]", '{"notice": {}}'])
def test_damaged_file_is_ignored(file, content):
    file.write_text(content)

    assert not SentFiles("s3cr3t").read()


def test_folder_that_others_can_write_is_ignored(file):
    file.parent.chmod(0o777)

    assert not SentFiles("s3cr3t").read()
