"""The commands `backup`, `restore`, `archive`, `verify`, `recover` and `migrate`."""

# ruff: noqa: PLC0415 - each command imports its own dependencies, so that the others start quickly

from argparse import ArgumentTypeError
from collections import Counter
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import msgspec
import psycopg

from postseal.cli.command import Session, describe_database, progress_bar, session_command
from postseal.cli.output import (
    OUTCOME_UNKNOWN,
    TRY_AGAIN,
    Record,
    database_errors,
    echo,
    output_errors,
    print_json,
    print_record,
    print_table,
    record,
    say,
    text,
)
from postseal.cli.parsing import Between, Parameter, UsageError, flag, parse_folder, parse_location
from postseal.database.access import Access, PasswordRefused, connect_at_startup, limiting_wait
from postseal.database.data_dir import Home, home_of, make_data_folder
from postseal.database.migrate import pending, require_finished_restore, reset_role_settings, restore_grants
from postseal.database.pool import Part
from postseal.database.session import NO_LOGIN
from postseal.errors import StartupError, StorageError
from postseal.private_files import exists
from postseal.process import explaining_interruption, run_until_signal

if TYPE_CHECKING:
    from postseal.recovery.verify import Report

DONE_BUT_INCOMPLETE = 3  # An exit code: the command has done its work, but the data needs a check.
STREAM_COLUMNS = ("tenant", "project", "producer", "contiguousThrough", "highest", "replayFloor", "missing")
WENT_BACK = (
    "A restore or failover was detected at {}. The latest changes may be lost.\n"
    "Check recent legal holds and revocations at once, and repeat any that are missing.\n"
    "Destinations skip the sequences that receivers may have seen. Enqueue lost deliveries again.\n"
    "This message is also expected after a major upgrade or a synchronous failover, which lose nothing."
)
UP_TO_DATE = "the database is up to date"
MIGRATION_INTERRUPTED = (
    "The migration was interrupted, and its outcome is unknown. Repeat the command with the same options."
)
IF_COPY = 'If the original still runs, follow "Start a copy" in docs/recovery.md, or both send to its receivers.'
RESTORE_INTERRUPTED = (
    "The restore was interrupted, and its outcome is unknown. Repeat the command. "
    "If the database was unused before and is now not empty, this restore has committed."
)


@session_command(
    "backup", Parameter("--to", "New folder for the archive.", metavar="FOLDER", type=parse_folder, required=True)
)
@database_errors(TRY_AGAIN)
def backup_database(session: Session, *, to: Path) -> None:
    """Write an archive of the database while the service runs. Key and password files are not included.

    The exit code is 3 if the database may lack recent changes: it is an old primary or a standby that lags, or it was
    restored and not recovered.
    """
    from postseal.delivery.destination_secrets import deployment_key_file
    from postseal.recovery.backup import MAY_LACK_CHANGES, STANDBY_BEHIND, back_up
    from postseal.registry.signing_keys import folder_of

    settings, archive = session.settings, to.expanduser().absolute()
    warnings: list[str] = []
    with session.access(as_owner=True) as access:
        manifest = back_up(access, archive, warnings.append)
    for warning in warnings:
        say(f"warning: {warning}")
    excluded = {
        "deploymentKeyFile": str(deployment_key_file(settings)),
        "signingKeysDir": str(folder_of(settings)),
        "rolesFile": str(access.passfile),
    }
    if settings.database_url is None:
        excluded["superuserFile"] = str(Home(home_of(settings)).passfile)
    if settings.kinds_dir is not None:
        excluded["kindsDir"] = str(settings.kinds_dir)
    result = {
        "archive": str(archive),
        "takenAtMs": manifest.taken_at_ms,
        "schemaVersion": manifest.schema_version,
        "sizeBytes": manifest.size_bytes,
        "sha256": manifest.sha256,
    }
    with output_errors(f"The backup succeeded, and its SHA-256 is {manifest.sha256}"):
        if session.as_json:
            print_json(result | {"rows": manifest.rows, "notIncluded": excluded})
        else:
            print_record(result | {"rows": sum(manifest.rows.values())})
            echo("These files are not in the archive. Keep copies of them, and the SHA-256, in another place:")
            print_record(excluded)
    if {MAY_LACK_CHANGES, STANDBY_BEHIND} & {*warnings}:  # After a success, the daily timer deletes earlier backups.
        raise SystemExit(DONE_BUT_INCOMPLETE)


@session_command(
    "restore",
    Parameter(
        "--from", "The archive that `backup` wrote.", dest="archive", metavar="FOLDER", type=parse_folder, required=True
    ),
    Parameter("--sha256", "The SHA-256 that `backup` printed. Refuse any other archive."),
    flag("--allow-violations", "Restore even if `verify` finds violations. The exit code is then 3."),
)
def restore_database(session: Session, *, archive: Path, sha256: str | None, allow_violations: bool) -> None:
    """Restore an archive into an unused database and verify it. All rows are restored or none."""
    from postseal.recovery.backup import check_archive, restore

    archive = archive.expanduser().absolute()
    # Check first, so that a refused archive leaves no empty embedded database behind.
    manifest = check_archive(archive, sha256)
    # `restore` migrates only an unused database.
    with (
        explaining_interruption(partial(say, RESTORE_INTERRUPTED)),
        session.access(as_owner=True, creates=True) as access,
    ):
        restored = restore(access, archive, session.account, checked=manifest, allow_violations=allow_violations)
    report = restored.report
    for name in restored.skipped:
        say(f"warning: {name} is not part of postseal's schema, so it was not restored. Its data stays in the archive.")
    for name in restored.paused:
        say(f"warning: tenant {name} is paused, because its move or deletion was unfinished. See docs/recovery.md.")
    result = {
        "database": restored.database,
        "takenAtMs": manifest.taken_at_ms,
        "schemaVersion": manifest.schema_version,
        "rows": manifest.rows if session.as_json else sum(manifest.rows.values()),
        "missingLogins": restored.missing_logins,
        "validFleetCodes": restored.fleet_codes,
    }
    with output_errors("The restore has committed. Continue with docs/recovery.md, and run `postseal verify`"):
        if session.as_json:
            print_json(result | _findings(report))
        else:
            print_record(result)
            echo("Changes made after the backup are lost. Run `postseal recover` on this database for a report.")
            echo("Repeat later legal holds and revocations before `postseal serve` or `postseal tenant move`.")
            echo(IF_COPY)
            if restored.fleet_codes:
                echo(
                    "Run `postseal fleet-code revoke` for each fleet code that was revoked or used up after the backup."
                )
            if not report.holds:
                echo("The archive has these violations:")
                _print_report(report)
    if not report.holds:
        raise SystemExit(DONE_BUT_INCOMPLETE)


@session_command(
    "archive",
    Parameter(
        "--to",
        "A folder or s3://BUCKET/PREFIX. Use the same one each time.",
        metavar="LOCATION",
        type=parse_location,
        required=True,
    ),
    Parameter("--older-than-days", "The minimum age.", metavar="DAYS", type=Between(1, 36_500), required=True),
    Parameter("--tenant", "Only this tenant.", metavar="NAME"),
)
def archive_events(session: Session, *, to: str, older_than_days: int, tenant: str | None) -> None:
    """Move the identities and audit events of old envelopes to files while the service runs."""
    from postseal.recovery.archive import archive, open_storage

    storage, age = run_until_signal(open_storage(to)), timedelta(days=older_than_days)
    with explaining_interruption(partial(say, OUTCOME_UNKNOWN)), session.access(as_owner=True) as access:
        hours = session.settings.sweep_grace_hours
        archived = run_until_signal(archive(access, storage, age, session.account, only=tenant, grace_hours=hours))
    with output_errors("The archived parts are complete. A repeat is safe"):
        session.print(record(archived))
    if archived.kept_identities and not archived.identities:
        say("Old events stay in the database while they are needed. See Archiving in docs/growing.md.")
    if archived.locked:
        say(f"Other sessions hold locks on these tenants: {', '.join(archived.locked)}. Repeat the command later.")
    if archived.failed:
        say(f"Cannot archive these tenants: {', '.join(archived.failed)}. Fix the cause, and repeat the command.")
    if archived.locked or archived.failed:
        raise SystemExit(1)


@session_command(
    "verify",
    Parameter(
        "--signatures",
        "Signatures to check. A sample is 1%. Default: all.",
        choices=["all", "sample", "none"],
        default="all",
    ),
    Parameter("--archive", "Also check the folder or S3 URL that `archive` wrote to.", metavar="LOCATION"),
)
@database_errors(TRY_AGAIN)
def verify_database(session: Session, *, signatures: Literal["all", "sample", "none"], archive: str | None) -> None:
    """Check the database's invariants without changing anything. Exits with 1 if there are violations."""
    from postseal.recovery.archive import open_storage, verify_parts
    from postseal.recovery.invariants import Invariant
    from postseal.recovery.verify import verify

    storage = None if archive is None else run_until_signal(open_storage(archive))
    with session.access(as_owner=True) as access, progress_bar() as progress:
        report = run_until_signal(verify(access, signatures=signatures, progress=progress))
        if storage and report.rows:  # `verify` counts no rows if it cannot use the schema.
            try:
                run_until_signal(verify_parts(access.owner, storage, report, progress))
            except StorageError:
                for violation in report.violations:  # The report is incomplete, but these findings are valid.
                    say(str(violation))
                raise
    if report.archive_parts and not storage:
        say(f"{report.archive_parts} archive parts were not read. Name their location with --archive.")
    for part in report.unrecorded_parts:
        say(
            f"The database has no record of the archive part {part}. A run leaves such a part if it is "
            "interrupted, or meets a new legal hold or a lock. The part may also be forged, or come from a copy of "
            "this installation, or from before a restore or failover. Do not rely on its rows. "
            "Keep the part if the database has lost its events. Otherwise run `postseal archive`, and verify the live "
            "database while no run is active. You can delete the part if it is still reported."
        )
    if session.as_json:
        print_json(record(report) | _findings(report))
    else:
        _print_report(report)
    if Invariant.NUMBERS_BEHIND in report.counts:
        say("Writes fail while an id sequence is behind. Run `postseal migrate --advance-ids`.")
    if not report.holds:
        raise SystemExit(1)


def _findings(report: Report) -> dict[str, Any]:
    return {"holds": report.holds, "counts": report.counts, "violations": list(map(record, report.violations))}


def _print_report(report: Report) -> None:
    for violation in report.violations:
        echo(str(violation))
    for invariant, count in (report.counts - Counter(each.invariant for each in report.violations)).items():
        echo(f"{invariant}: {count} more")
    if report.went_back is not None:
        echo(WENT_BACK.format(text(report.went_back)))
    rows = ", ".join(f"{table.replace('_', ' ')} {count}" for table, count in report.rows.items())
    if report.holds:
        echo(f"all invariants hold: {rows}; signatures verified {report.signatures}")
    else:
        echo(f"{report.counts.total()} violations of {len(report.counts)} invariants")


def _parse_time(text: str) -> datetime:
    """Parse an ISO 8601 time. The default offset is UTC."""
    from postseal.registry.fields import parse_time

    try:
        parse_time(text)  # This call refuses a Unix time.
        time = datetime.fromisoformat(text)
        return time.astimezone(UTC) if time.tzinfo else time.replace(tzinfo=UTC)
    except ValueError, OverflowError:
        raise ArgumentTypeError("write a time like 2026-12-31T23:59:59Z") from None


@session_command(
    "recover",
    Parameter("--since", "List streams quiet since TIME. Default: the last restore.", metavar="TIME", type=_parse_time),
    flag("--skip", "Record a restore of files, so that sequences skip ahead."),
    flag("--dry-run", "Change nothing."),
)
def recover_database(session: Session, *, since: datetime | None, skip: bool, dry_run: bool) -> None:
    """Report leases, dead letters and gaps, and release expired leases."""
    from postseal.recovery.recover import Listed, Recovery, recover
    from postseal.registry.streams import MAX_RANGES_IN_LISTS, Stream, format_ranges

    async def run(access: Access) -> Recovery:
        async with session.pool(access, Part.DELIVERY) as delivery:
            return await recover(
                access.of(Part.ADMIN), delivery, session.account, since=since, skip=skip, writes=not dry_run
            )

    def describe(row: object) -> Record:
        if not isinstance(row, Stream):
            return record(row)
        status: Record = {"tenant": row.key.tenant, **msgspec.to_builtins(row.status(MAX_RANGES_IN_LISTS))}
        return status if session.as_json else {**status, "missing": format_ranges(status["missing"])}

    def section(listed: Listed[Any] | None) -> Record | None:
        return listed and {"total": listed.total, "rows": list(map(describe, listed.rows))}

    if skip and dry_run:
        raise UsageError("Use --skip or --dry-run, not both.")
    advice = database_errors(TRY_AGAIN) if dry_run else explaining_interruption(partial(say, OUTCOME_UNKNOWN))
    with advice, session.access() as access:
        access.check()
        result = record(run_until_signal(run(access)))
    result |= {name: section(result[name]) for name in ("leases", "deadLetters", "gaps", "quiet")}
    with output_errors("" if dry_run else "The recovery succeeded. Use --dry-run to see its report"):
        if session.as_json:
            print_json(result)
        else:
            _print_recovery(result, describe_database(session.settings))


def _print_recovery(result: Record, database: str) -> None:
    echo(f"expired leases released: {result['released']}")
    _print_section("leases", result["leases"])
    _print_section("dead letters", result["deadLetters"])
    _print_section("streams with gaps", result["gaps"], STREAM_COLUMNS)
    if result["wentBackMs"]:
        echo("\n" + WENT_BACK.format(text(result["wentBackMs"])))
    if result["quiet"]:
        _print_section(f"streams quiet since {text(result['sinceMs'])}", result["quiet"], STREAM_COLUMNS)
    else:
        echo(f"\nNo restore or failover was detected in {database}. If its files were restored, use --skip.")


def _print_section(title: str, section: Record, columns: tuple[str, ...] = ()) -> None:
    total, rows = section["total"], section["rows"]
    echo(f"\n{title}: {total or 'none'}")
    if rows:
        print_table(rows, columns or rows[0])
    if total > len(rows):
        echo(f"and {total - len(rows)} more")


@session_command(
    "migrate",
    flag("--plan", "Only show what would be applied."),
    flag("--new-passwords", "Replace the passwords of the service's roles, and reset their settings."),
    flag("--new-deployment-key", "Replace a lost deployment key. Push destinations then need new secrets."),
    flag("--advance-ids", "Advance the id sequences that `verify` reports as numbers_behind."),
    Parameter("--cell", "Number a new cell, so that tenants can move to it.", metavar="NUMBER", type=Between(0, 4095)),
)
def migrate(
    session: Session, *, plan: bool, new_passwords: bool, new_deployment_key: bool, advance_ids: bool, cell: int | None
) -> None:
    """Apply pending migrations and restore missing grants, as the database's owner.

    `serve`, `worker`, `sweep` and `tenant create` also migrate an embedded database.
    """
    from postseal.delivery.destination_secrets import deployment_key_file
    from postseal.delivery.push.secrets import REPLACE_SECRETS
    from postseal.recovery.cells import advance_sequences, number_cell

    if plan:
        _print_plan(session)
        return
    key_file = deployment_key_file(session.settings)
    with (
        explaining_interruption(partial(say, MIGRATION_INTERRUPTED)),
        session.access(creates=True, as_owner=True) as access,
    ):
        with connect_at_startup(access.owner) as connection, limiting_wait(connection):
            require_finished_restore(connection)
        make_data_folder(home_of(session.settings))
        for file in (access.passfile, key_file):
            file.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        applied = [migration.name for migration in access.migrate(new_passwords=new_passwords)]
        with connect_at_startup(access.owner) as connection, limiting_wait(connection, has_deadline=False):
            is_embedded = access.disk is not None
            removed = reset_role_settings(connection, access.prefix, embedded=is_embedded) if new_passwords else []
            grants = restore_grants(connection, access.prefix)
        advanced = run_until_signal(advance_sequences(access, cell)) if advance_ids else []
        if cell is not None:
            run_until_signal(number_cell(access, cell))
        if not new_passwords:  # A pooler may not have the new passwords yet.
            _check_passwords(access)
        is_key_adopted = new_deployment_key and exists(key_file)
        # This is last, so that no other failure can hide the advice for a replaced key.
        _prepare_key(key_file, access, session.account, is_new=new_deployment_key)
    lines = [f"applied {name}" for name in applied] + [f"advanced {name}" for name in advanced]
    lines += [f"removed the setting {setting}" for setting in removed]
    if cell is not None:
        lines.append(f"this is cell {cell}")
    if grants:
        lines.append(f"restored {grants} missing grants")
    advice: list[str] = []
    if advanced and cell is None:
        advice.append(
            "Logical replication also resets a cell's number to 0. To restore the number, repeat with --cell NUMBER."
        )
    if new_passwords:
        advice.append(
            f"The new passwords are in {access.passfile}. Copy that file to any other machine that uses the database."
        )
        advice.append("Open connections keep their access. After a leak, follow docs/runbooks/compromised-key.md.")
    if is_key_adopted:
        say(f"warning: no key was generated, because {key_file} exists. If it has leaked, move it away and repeat.")
    if new_deployment_key:
        advice.append(
            f"The deployment key is now {key_file}. Copy it to the other machines, and restart every postseal process. "
            f"{REPLACE_SECRETS}"
        )
    with output_errors(" ".join(["The migration succeeded.", *advice])):
        if session.as_json:
            repairs = {"grants": grants, "advanced": advanced, "removed": removed}
            print_json({"applied": applied} | {name: value for name, value in repairs.items() if value})
        else:
            echo("\n".join((lines or [UP_TO_DATE]) + advice))


def _print_plan(session: Session) -> None:
    with (
        session.access(as_owner=True) as access,
        connect_at_startup(access.owner) as connection,
        limiting_wait(connection),
    ):
        require_finished_restore(connection)
        migrations = pending(connection, access.prefix)
        grants = 0 if migrations else restore_grants(connection, access.prefix, is_dry_run=True)
    if session.as_json:
        names, indexes = [each.name for each in migrations], [index for each in migrations for index in each.indexes]
        print_json({"pending": names, "indexes": indexes} | ({"grants": grants} if grants else {}))
    elif migrations:
        for migration in migrations:
            builds = f": builds {', '.join(migration.indexes)}, which may take long" if migration.indexes else ""
            echo(f"would apply {migration.name}{builds}")
    else:
        echo(f"would restore {grants} missing grants" if grants else UP_TO_DATE)


def _check_passwords(access: Access) -> None:
    """Warn if a role may not log in, or if its password is refused, as after an interrupted `--new-passwords`.

    A failed login does not fail the command, because the server may admit the service's roles only from other machines.
    """
    try:
        for part in Part:
            with connect_at_startup(access.of(part)):
                pass
    except PasswordRefused as error:
        say(f"warning: with the passwords in {access.passfile}, the service {error}")
    except (StartupError, psycopg.Error) as error:
        if NO_LOGIN in str(error):
            say(f"warning: the service {error}")


def _prepare_key(file: Path, access: Access, account: str, *, is_new: bool) -> None:
    """Create or check the deployment key. An existing file is never overwritten."""
    from postseal.delivery.destination_secrets import migrate_fingerprint
    from postseal.delivery.push.secrets import load_deployment_key

    replacement = load_deployment_key(file, make=True).fingerprint if is_new else None
    with connect_at_startup(access.owner) as owner, limiting_wait(owner, has_deadline=False):
        fingerprint = migrate_fingerprint(owner, access.prefix, account, replacement=replacement)
    load_deployment_key(file, make=True, fingerprint=fingerprint)
