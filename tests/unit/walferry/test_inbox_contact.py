"""One unanswered request does not make a Kafka consumer with partitions wait."""

from walferry.inbox.brokers.kafka.contact import Contact


def test_contact_is_lost_at_the_second_silence_and_back_at_the_first_answer():
    contact = Contact(0)
    contact.note_answer(0)

    contact.note_silence(contact.ask_at, has_partitions=True)
    assert not contact.is_lost
    assert contact.ask_at < 100
    contact.note_silence(contact.ask_at, has_partitions=True)
    assert contact.is_lost

    contact.note_answer(contact.ask_at)
    contact.note_silence(contact.ask_at, has_partitions=True)
    assert not contact.is_lost


def test_consumer_without_partitions_is_a_standby_only_while_kafka_answers():
    contact = Contact(0)

    contact.note_silence(contact.ask_at, has_partitions=False)

    assert contact.is_lost
