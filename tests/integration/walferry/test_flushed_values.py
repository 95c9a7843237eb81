"""A payload has the values that the flush writes, or is rejected until that flush."""

import sys
from dataclasses import dataclass
from typing import Any

import pydantic
import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from pydantic import BaseModel, computed_field
from sqlalchemy import (
    Column,
    Computed,
    ForeignKey,
    Integer,
    create_engine,
    event,
    literal_column,
    select,
    text,
)
from sqlalchemy.orm import (
    DeclarativeBase,
    Mapped,
    MappedAsDataclass,
    Session,
    defer,
    mapped_column,
    registry,
    relationship,
)
from sqlmodel import Field, Relationship, SQLModel

from tests.services.transactions import uri
from walferry import UsageError, emit, emit_many

pytestmark = pytest.mark.postgres

TABLES = """
CREATE TABLE agent (name text PRIMARY KEY);
CREATE TABLE ticket (
    id serial PRIMARY KEY,
    agent_name text REFERENCES agent ON UPDATE CASCADE,
    hours int NOT NULL,
    minutes int GENERATED ALWAYS AS (hours * 60) STORED,
    edits int NOT NULL DEFAULT 0,
    version int NOT NULL
);
INSERT INTO agent VALUES ('ada'), ('bo');
INSERT INTO ticket (agent_name, hours, version) VALUES ('ada', 1, 1);
"""
EVENT = "ticket", 1, "Changed"
EDITS = {"server_default": "0", "onupdate": literal_column("edits + 1")}
VERSION = Column("version", Integer)


class Model(SQLModel, registry=registry()):
    pass


class Agent(Model, table=True):
    name: str = Field(primary_key=True)
    tickets: list["Ticket"] = Relationship(back_populates="agent")  # noqa: UP037


class Ticket(Model, table=True):
    __mapper_args__ = {"version_id_col": VERSION}

    id: int | None = Field(default=None, primary_key=True)
    agent_name: str | None = Field(default=None, foreign_key="agent.name")
    hours: int = 1
    minutes: int | None = Field(None, sa_column=Column(Integer, Computed("hours * 60")))
    edits: int | None = Field(None, sa_column_kwargs=EDITS)
    version: int | None = Field(None, sa_column=VERSION)
    agent: Agent | None = Relationship(back_populates="tickets")


class Base(MappedAsDataclass, DeclarativeBase, eq=False):
    pass


class MappedAgent(Base):
    __tablename__ = "agent"

    name: Mapped[str] = mapped_column(primary_key=True)
    tickets = relationship("MappedTicket", back_populates="agent")


class MappedTicket(Base):
    """Maps no column that each update changes, which would mask a missed key."""

    __tablename__ = "ticket"

    id: Mapped[int] = mapped_column(primary_key=True, init=False)
    agent_name: Mapped[str | None] = mapped_column(ForeignKey("agent.name"), init=False)
    hours: Mapped[int] = mapped_column(default=1)
    version: Mapped[int] = mapped_column(insert_default=1, init=False)
    agent = relationship(MappedAgent, back_populates="tickets")


class Envelope(BaseModel):
    data: Any


class Extras(BaseModel, extra="allow"):
    pass


class Computing(BaseModel):
    source: Any = pydantic.Field(exclude=True)

    @computed_field
    def data(self) -> Any:
        return self.source


@dataclass
class Holder:
    data: Any


@pydantic.dataclasses.dataclass
class Hiding:
    data: Any
    note: Any = pydantic.Field(None, exclude=True)


ENVELOPES = [
    lambda ticket: {"data": ticket},
    lambda ticket: Envelope(data=ticket),
    lambda ticket: Extras(data=ticket),
    lambda ticket: Computing(source=ticket),
    Holder,
    Hiding,
]


class Desk:
    """Changes one ticket in the ways that a service can."""

    def __init__(self, session, models):
        self.session, (self.agent_model, self.model) = session, models
        self.ada, self.bo = (session.get(models[0], name) for name in ("ada", "bo"))
        self.ticket = session.get(self.model, 1)

    def open(self):
        self.ticket = self.model()
        self.session.add(self.ticket)

    def estimate(self):
        self.ticket.hours = 2

    def compute(self):
        self.ticket.hours = self.model.hours + 1 if self.ticket.id else 3

    def assign(self):
        self.ticket.agent = self.bo

    def append(self):
        self.bo.tickets.append(self.ticket)

    def hire(self):
        self.session.info["hired"] = count = self.session.info.get("hired", 0) + 1
        self.ticket.agent = self.agent_model(name=f"new {count}")

    def set_key(self):
        self.ticket.agent_name = "bo"

    def unassign(self):
        self.ticket.agent = None

    def forget(self):
        if self.model is MappedTicket and self.ticket.agent:
            del self.ticket.agent

    def rename(self):
        if self.ada in self.session and self.ada not in self.session.deleted:
            list(self.ada.tickets)  # SQLAlchemy passes the key on only to a loaded list
            self.ada.name = "ada lovelace"

    def dismiss(self):
        if self.ada in self.session:
            self.session.delete(self.ada)

    def flush(self):
        self.session.flush()

    def commit(self):
        self.session.commit()


STEPS = [name for name in vars(Desk) if not name.startswith("_")]
MODELS = [(Agent, Ticket), (MappedAgent, MappedTicket)]


@pytest.fixture
async def engine(database):
    await database.execute(TABLES)
    engine = create_engine(uri(database.dsn, "postgresql+psycopg"))
    yield engine
    engine.dispose()


@pytest.fixture
def session(engine):
    with Session(engine) as session:
        yield session


def payloads(session):
    session.commit()
    return session.scalars(text("SELECT payload FROM outbox ORDER BY seq")).all()


def row_of(session, ticket):
    query = text("SELECT to_jsonb(ticket) FROM ticket WHERE id = :id")
    row = session.scalar(query, {"id": ticket.id})
    return {name: row[name] for name in type(ticket).__table__.columns.keys()}  # noqa: SIM118


@pytest.mark.filterwarnings("ignore:Pydantic serializer warnings")
@settings(max_examples=120, suppress_health_check=list(HealthCheck))
@given(
    models=st.sampled_from(MODELS),
    steps=st.lists(st.sampled_from(STEPS), max_size=4),
    wrap=st.sampled_from(ENVELOPES),
)
@example(MODELS[1], ["commit", "dismiss"], Holder)
@example(MODELS[1], ["commit", "set_key", "dismiss"], Holder)
@example(MODELS[1], ["rename"], Holder)
@example(MODELS[1], ["forget"], Holder)
def test_each_value_is_the_one_that_the_flush_writes(engine, models, steps, wrap):
    with (
        engine.connect() as connection,
        connection.begin() as outer,
        Session(connection, join_transaction_mode="create_savepoint") as session,
    ):
        desk = Desk(session, models)
        for step in steps:
            getattr(desk, step)()

        try:
            emit(session, *EVENT, wrap(desk.ticket))
        except UsageError:
            assert session.new or session.dirty or session.deleted
            session.flush()
            emit(session, *EVENT, wrap(desk.ticket))
        session.commit()

        assert payloads(session) == [{"data": row_of(session, desk.ticket)}]
        session.close()
        outer.rollback()


@pytest.mark.parametrize(
    ("models", "steps"),
    [
        (MODELS[0], ["assign", "commit", "assign"]),
        (MODELS[0], ["open", "flush", "rename"]),
        (MODELS[1], ["estimate"]),
        (MODELS[1], ["set_key"]),
        (MODELS[1], ["commit", "set_key", "assign"]),
    ],
)
def test_values_that_are_final_need_no_flush(session, models, steps):
    desk = Desk(session, models)
    for step in steps:
        getattr(desk, step)()

    emit(session, *EVENT, desk.ticket)
    session.commit()

    assert payloads(session) == [row_of(session, desk.ticket)]


def test_object_outside_the_session_is_rejected_only_for_a_wrong_key(session):
    ticket = Ticket(agent=Agent(name="cy"))

    with pytest.raises(UsageError, match=r"agent_name .*session\.add"):
        emit_many(session, [(*EVENT, ticket)])
    emit(session, *EVENT, Ticket(hours=5))
    session.add(ticket)
    session.flush()
    emit(session, *EVENT, ticket)

    assert [one["agent_name"] for one in payloads(session)] == [None, "cy"]


@pytest.mark.parametrize("step", ["open", "assign"])
@pytest.mark.parametrize("hook", ["after_flush", "after_flush_postexec", "after_save"])
def test_hook_after_the_write_can_emit(session, hook, step):
    desk = Desk(session, MODELS[0])
    getattr(desk, step)()
    if hook == "after_save":
        hook = "after_insert" if step == "open" else "after_update"

    def announce(*_):
        emit(session, *EVENT, desk.ticket)

    event.listen(session if "flush" in hook else Ticket, hook, announce, once=True)
    session.commit()

    assert payloads(session) == [row_of(session, desk.ticket)]


def test_hook_before_the_flush_is_rejected(session):
    desk = Desk(session, MODELS[0])
    desk.assign()
    event.listen(session, "before_flush", lambda *_: emit(session, *EVENT, desk.ticket))

    with pytest.raises(UsageError, match="after_flush"):
        session.commit()


def test_mapped_dataclass_in_a_model_is_checked_without_sqlmodel(session, monkeypatch):
    desk = Desk(session, MODELS[1])
    desk.assign()
    monkeypatch.delitem(sys.modules, "sqlmodel")

    with pytest.raises(UsageError, match="agent_name"):
        emit(session, *EVENT, Envelope(data=desk.ticket))


def test_excluded_object_is_not_checked(session):
    desk = Desk(session, MODELS[0])
    desk.assign()

    emit(session, *EVENT, Hiding(1, note=desk.ticket))

    session.commit()
    assert payloads(session) == [{"data": 1}]


@pytest.mark.parametrize("deep", [False, True])
@pytest.mark.parametrize("is_reloaded", [False, True])
def test_copy_of_an_expired_object_is_rejected(session, deep, is_reloaded):
    ticket = session.get(Ticket, 1)
    session.commit()
    copy = ticket.model_copy(deep=deep)
    if is_reloaded:
        session.refresh(ticket)

    with pytest.raises(UsageError, match=r"refresh\(.*copy"):
        emit(session, *EVENT, copy)
    session.refresh(ticket, list(Ticket.model_fields))
    emit(session, *EVENT, ticket.model_copy(deep=deep))

    assert payloads(session) == [row_of(session, ticket)]


def test_object_that_is_added_again_after_a_rollback_needs_a_flush(session):
    session.add(ticket := Ticket())
    session.flush()
    session.expire(ticket, ["minutes"])
    session.rollback()
    session.add(ticket)

    with pytest.raises(UsageError, match=r"minutes.*flush\("):
        emit(session, *EVENT, ticket)
    session.flush()
    emit(session, *EVENT, ticket)

    assert payloads(session) == [row_of(session, ticket)]


def test_deferred_field_of_a_dataclass_is_loaded_without_a_flush(session):
    ticket = session.scalar(select(MappedTicket).options(defer(MappedTicket.version)))
    ticket.hours = 2

    emit(session, *EVENT, ticket)

    assert session.is_modified(ticket)
    session.commit()
    assert payloads(session) == [row_of(session, ticket)]
