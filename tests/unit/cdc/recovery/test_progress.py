from structlog.testing import capture_logs

from cdc.recovery.progress import Progress, ProgressLog


def test_final_counts_are_logged_once():
    log = ProgressLog()

    with capture_logs() as lines:
        for published in (5, 9, 9):
            log(Progress(total=9, rows=9, published=published))

    assert [line["published"] for line in lines] == [5, 9]
