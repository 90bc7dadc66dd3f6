"""What a start of `waljet serve` takes from its database and its machine, and that it still repairs what is missing."""

import shutil
import tempfile
from contextlib import closing
from pathlib import Path

import pytest
from rig.proxy import Proxy
from rig.serve import WORKER, installed
from rig.usage import folder_sizes

pytestmark = pytest.mark.independent

MIB = 1 << 20


@pytest.mark.parametrize("source", ["slot", pytest.param("polling", marks=pytest.mark.long)])
def test_a_later_start_needs_at_most_fifteen_logins(source: str) -> None:
    with installed(has_slot=source == "slot") as shop, closing(Proxy(shop.postgres.port)) as proxy:
        command = ["--", "env", f"DATABASE_URL={shop.variables['DATABASE_URL']}", *WORKER, "billing"]
        variables = {
            "DATABASE_URL": f"postgresql://shop@127.0.0.1:{proxy.port}/shop",
            "WALJET_LOG__LEVEL": "debug",
            # On a busy machine, the periodic work would fall into the start.
            "WALJET_RETENTION__INTERVAL": "1h",
        }
        old = shop.serve(command, **variables)
        old.wait_until("to lead", old.leads)
        shop.add_target()
        shop.place()
        shop.check_effects("billing")
        assert old.stop() == 0
        shop.place()

        before = proxy.accepted
        new = shop.serve(command, **variables)
        shop.check_effects("billing")
        shop.check_webhooks()
        # How often the common connection is replaced for that reason depends on the machine.
        logins = proxy.accepted - before - new.log.read_text().count("a request is slow")
        print(f"{logins=}")
        assert 0 < logins <= 15


DEAD_LETTER_SECURITY = "pg_class WHERE oid = 'waljet.dead_letter'::regclass AND NOT relrowsecurity"
# What is done between two starts, and the row that shows the repair.
DAMAGES = {
    "slot": [
        ("ALTER TABLE waljet.dead_letter ENABLE ROW LEVEL SECURITY", DEAD_LETTER_SECURITY),
        ("SELECT pg_drop_replication_slot('waljet')", "pg_replication_slots WHERE slot_name = 'waljet'"),
    ],
    "polling": [
        ("DROP INDEX outbox_waljet_poll", "pg_class WHERE relname = 'outbox_waljet_poll'"),
        (
            "ALTER TABLE outbox DISABLE TRIGGER USER",
            "pg_trigger WHERE tgrelid = 'outbox'::regclass AND tgenabled = 'A'",
        ),
    ],
}


@pytest.mark.long
@pytest.mark.parametrize("source", DAMAGES)
def test_a_restart_repairs_what_a_migration_has_changed(source: str) -> None:
    with installed(has_slot=source == "slot") as shop:
        serve = shop.lead()
        for damage, repaired in DAMAGES[source]:
            assert serve.stop() == 0
            shop.sql(damage)
            assert shop.count(repaired) == 0
            serve = shop.lead()
            shop.place()
            shop.check_effects()
            assert shop.count(repaired) > 0, damage


@pytest.mark.parametrize("given", [None, pytest.param("128MiB", marks=pytest.mark.long)])
def test_a_store_in_memory_is_small_unless_its_size_is_given(given: str | None) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as folder, installed(has_slot=True) as shop:
        if shutil.disk_usage(folder).free < 256 * MIB:
            pytest.skip("/dev/shm is so small that its free space limits the store")
        serve = shop.serve([], TMPDIR=folder, **({"WALJET_SERVE__MAX_STORE": given} if given else {}))
        serve.wait_until("to lead", serve.leads)
        with folder_sizes(Path(folder), "*") as sizes:
            shop.place(100, padding=MIB // 2)
            shop.wait_for_rows("waljet.checkpoint WHERE stream_sequence = 100", 1)
        if given:
            assert serve.stored() == 100
        else:
            assert serve.stored() < 100
            assert max(sizes) <= 32 * MIB
        assert serve.stop() == 0
