"""Counts the reports of each agent exactly once. docs/control-plane.md has the tables."""

from os import environ

from sqlalchemy import BigInteger, create_engine, make_url, select
from sqlalchemy.orm import DeclarativeBase, Mapped, mapped_column, sessionmaker

from postseal.consumer import Feed

URL = "http://127.0.0.1:8080"
Session = sessionmaker(create_engine(make_url(environ["DATABASE_URL"]).set(drivername="postgresql+psycopg")))


class Base(DeclarativeBase):
    """The tables of this program."""


class Reports(Base):
    """The number of reports from one agent."""

    __tablename__ = "reports"
    agent: Mapped[str] = mapped_column(primary_key=True)
    count: Mapped[int] = mapped_column(BigInteger)


class Seen(Base):
    """An event that was counted. The feed can repeat it after a restore of the service."""

    __tablename__ = "seen"
    agent: Mapped[str] = mapped_column(primary_key=True)
    event_id: Mapped[str] = mapped_column(primary_key=True)


class Cursor(Base):
    """The last event that was counted."""

    __tablename__ = "feed_cursor"
    position: Mapped[int] = mapped_column(BigInteger, primary_key=True)
    feed_check: Mapped[str]


with Session() as session:
    position, check = session.execute(select(Cursor.position, Cursor.feed_check)).one()

with Feed(URL, environ["CONSUMER"], project="apollo", kind="job.status", after=position, check=check) as feed:
    for event in feed:
        with Session.begin() as session:
            cursor = session.scalars(select(Cursor).with_for_update()).one()
            if (cursor.position, cursor.feed_check) != (position, check):
                raise SystemExit("Another copy of this program has moved the cursor.")
            if not session.get(Seen, (event.device, event.event_id)):
                reports = session.get(Reports, event.device) or Reports(agent=event.device, count=0)
                reports.count += 1
                session.add_all([reports, Seen(agent=event.device, event_id=event.event_id)])
            position, check = event.position, event.check
            cursor.position, cursor.feed_check = position, check
