"""The person on call has only DATABASE_URL, and reaches the database of `waljet serve` through a tunnel."""

import contextlib

import psycopg
import pytest
from rig.process import wait_for
from rig.proxy import Proxy
from rig.serve import Installation, installed
from rig.servers import Postgres

pytestmark = pytest.mark.independent

PLACE = "SELECT place FROM waljet.installation WHERE place IS NOT NULL"


def address(port: int) -> str:
    return f"postgresql://shop@127.0.0.1:{port}/shop"


def check_refused(shop: Installation, port: int) -> None:
    serve = shop.serve([], DATABASE_URL=address(port))
    serve.wait_until("to ask", lambda: serve.status().get("code") == "may-be-copy")
    serve.kill()


@pytest.mark.parametrize(
    ("service", "has_slot"),
    [("unchanged", True), ("moved", False), pytest.param("named", True, marks=pytest.mark.long)],
)
def test_a_repair_admits_the_service_but_no_copy(service: str, *, has_slot: bool) -> None:
    with installed(has_slot=has_slot) as shop, contextlib.ExitStack() as cleanup:
        tunnel, other = (cleanup.enter_context(contextlib.closing(Proxy(shop.postgres.port))) for _ in range(2))
        laptop = {"DATABASE_URL": address(tunnel.port)}
        own = {"WALJET_DELIVER__MASTER_KEY": shop.variables.pop("WALJET_DELIVER__MASTER_KEY")}
        if service == "named":
            own["WALJET_SERVE__NAME"] = "production"
        serve = shop.lead(**own)
        shop.place(10)
        shop.check_effects()
        assert "built in" in shop.waljet("check", "--with", "dispatch,deliver", variables=laptop)
        assert serve.stop() == 0
        shop.wait_for_rows("pg_stat_user_tables WHERE relname = 'checkpoint' AND n_tup_upd > 0", 1)
        assert "next: waljet serve" in shop.waljet("check", variables=laptop)

        place = shop.sql(PLACE)
        if has_slot:
            wait_for("the slot to be free", lambda: not shop.count("pg_replication_slots WHERE active"))
            shop.sql("SELECT pg_drop_replication_slot('waljet')")
        shop.place(5)
        dry_run = shop.waljet("repair", code=4, variables=laptop)
        assert "waljet repair --yes --is-original" in dry_run and "serve --is-original" not in dry_run
        shop.waljet("repair", "--yes", "--is-original", variables=laptop)
        assert shop.sql(PLACE) == place

        if service == "moved":
            own["DATABASE_URL"] = address(other.port)
        else:
            # The copy even gets the address that the repair has had.
            (shop.folder / "copy").mkdir(0o755)
            copy = Postgres(shop.folder / "copy", shop.postgres.binaries, primary=shop.postgres.url())
            cleanup.callback(copy.crash)
            with psycopg.connect(copy.url(), autocommit=True) as connection:
                connection.execute("SELECT pg_promote()")
            tunnel.target = copy.port
            check_refused(shop, tunnel.port)
            tunnel.target = shop.postgres.port

        shop.lead(**own)
        shop.place(5)
        shop.check_effects()
        # That start has used up the confirmation.
        check_refused(shop, tunnel.port)
