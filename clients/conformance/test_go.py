"""The library for Go: its own tests, which need these servers, and the examples in docs/workers/frameworks/go.md."""

import re
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import psycopg
import pytest
from rig.go import Module
from rig.process import environment
from rig.programs import CLIENTS, registered
from rig.service import Service

import waljet

PAGE = (CLIENTS.parent / "docs/workers/frameworks/go.md").read_text()
ORMS = CLIENTS / "go/conformance/orms"
ROLE = "go_shop"
TABLES = "CREATE TABLE invoice (order_id text, total integer); CREATE TABLE payment (id text, order_id text);"

# Each tool is built only with its driver for PostgreSQL.
GOOSE = (
    "go run -tags no_azuresql,no_clickhouse,no_libsql,no_mssql,no_mysql,no_sqlite3,no_vertica,no_ydb "
    "github.com/pressly/goose/v3/cmd/goose@v3.30.2"
)
MIGRATE = "go run -tags postgres github.com/golang-migrate/migrate/v4/cmd/migrate@v4.20.1"
SQLC = "go run github.com/sqlc-dev/sqlc/cmd/sqlc@v1.32.0"

SQLC_SETTINGS = """
version: "2"
sql:
  - {engine: postgresql, schema: migrations, queries: queries.sql, gen: {go: {out: withpgx, sql_package: pgx/v5}}}
  - {engine: postgresql, schema: migrations, queries: queries.sql,
     gen: {go: {out: withsql, emit_prepared_queries: true}}}
"""
QUERIES = "-- name: Bill :many\nINSERT INTO invoice (order_id) VALUES ('1') RETURNING *;\n"
TEST_WITH_SQLC = """
package main

import ("context"; "database/sql"; "os"; "testing"; "shop/withpgx"; "shop/withsql")
import ("example.com/waljet"; "example.com/waljet/waljetpgx"; "example.com/waljet/waljetsql")
import ("github.com/jackc/pgx/v5"; _ "github.com/jackc/pgx/v5/stdlib")

func must[T any](value T, err error) T {
    if err != nil { panic(err) }
    return value
}

func bill[Tx any](t *testing.T, database waljet.Database[Tx], tx Tx, query func(Tx) int) {
    worker, rows := waljet.NewWorker("billing", database), 0
    waljet.On(worker, "*", func(_ context.Context, _ waljet.Event[any], tx Tx) error { rows += query(tx); return nil })
    must(worker.Rehearse(t.Context(), tx, waljet.Envelope{Type: "order.created"}))
    if rows != 1 { t.Error(rows) }
}

func TestQueries(t *testing.T) {
    ctx, url := t.Context(), os.Getenv("DATABASE_URL")
    conn, db := must(pgx.Connect(ctx, url)), must(sql.Open("pgx", url))
    plain, prepared := withpgx.New(conn), must(withsql.Prepare(ctx, db))
    bill(t, waljetpgx.Database(nil), must(conn.Begin(ctx)), func(tx pgx.Tx) int {
        return len(must(plain.WithTx(tx).Bill(ctx)))
    })
    bill(t, waljetsql.Database(nil), must(db.Begin()), func(tx *sql.Tx) int {
        return len(must(prepared.WithTx(tx).Bill(ctx)))
    })
}
"""


@pytest.fixture(scope="module", autouse=True)
def role(service: Service) -> Iterator[None]:
    """It has the privileges that the manual names, and may create tables."""
    if obstacle := registered()["go-pgx"].obstacle():
        pytest.skip(f"go: {obstacle}")
    service.sql(f"CREATE ROLE {ROLE} LOGIN CREATEDB; CREATE SCHEMA AUTHORIZATION {ROLE}")
    service.sql(f"GRANT SELECT ON outbox TO {ROLE}")
    service.waljet("init", "--timers", "--producer", ROLE)
    service.waljet("init", "--consumer", "--grant-to", ROLE)
    yield
    service.sql("DELETE FROM waljet.consumer_declaration WHERE name = 'billing' OR name LIKE 'example-%'")


def module_for(folder: Path, service: Service, url: str, *, has_vendor: bool = False) -> Module:
    subprocess.run([CLIENTS.parent / "deploy/libraries", folder, "go"], check=True)
    variables = {"DATABASE_URL": f"{url}?sslmode=disable", "NATS_URL": service.nats.url, "LIBRARIES": str(folder)}
    module = Module(folder / "shop", variables)
    module.write_files_of(PAGE)
    if has_vendor:
        (module.folder / "vendor").mkdir()
    module.run(commands_with("go mod edit"))
    return module


def commands_with(text: str) -> str:
    blocks: list[str] = re.findall(r"```sh\n(.*?)```", PAGE, re.DOTALL)
    return next(block for block in blocks if text in block)


def new_database(service: Service, name: str) -> str:
    service.sql(f"CREATE DATABASE {name} OWNER {ROLE}")
    return service.postgres.url(ROLE, name)


@pytest.mark.parametrize("race", [pytest.param([], id="plain"), pytest.param(["-race"], marks=pytest.mark.long)])
def test_the_unit_tests_and_the_examples_pass(service: Service, race: list[str]) -> None:
    variables = environment() | {"DATABASE_URL": service.postgres.url(ROLE), "NATS_URL": service.nats.url}
    command = ["./run", "go", "test", "-count=1", "-vet=off", *race, "."]
    assert subprocess.run(command, cwd=CLIENTS / "go", env=variables).returncode == 0


def test_the_module_has_the_programs_schema(service: Service) -> None:
    assert (CLIENTS / "go/schema.sql").read_text() == service.waljet("schema"), "waljet schema >clients/go/schema.sql"


def test_the_page_on_orms_shows_the_files_that_are_tested() -> None:
    page = (CLIENTS.parent / "docs/workers/frameworks/go-orms.md").read_text()
    shown = re.findall(r"```go\n// (\S+)\n(.*?)```", page, re.DOTALL)
    files = [*ORMS.glob("with*/*.go"), ORMS / "ent/waljet.go"]
    assert dict(shown) == {str(file.relative_to(ORMS)): file.read_text() for file in files}


@pytest.mark.long
def test_the_shops_with_orms_publish_and_bill_an_order(service: Service) -> None:
    if obstacle := registered()["go-gorm"].obstacle():
        pytest.skip(f"go-gorm: {obstacle}")
    variables = environment() | {"DATABASE_URL": f"{service.postgres.url(ROLE)}?sslmode=disable"}
    command = [str(CLIENTS / "go/run"), "go", "test", "-count=1", "-vet=off", "."]
    assert subprocess.run(command, cwd=ORMS, env=variables).returncode == 0


@pytest.mark.long
def test_the_commands_of_the_page_work_with_a_folder_vendor(service: Service, tmp_path: Path) -> None:
    shop = module_for(tmp_path, service, service.postgres.url(ROLE), has_vendor=True)
    shop.run("mkdir migrations\n" + commands_with("2_waljet.up.sql") + "go vet .")
    assert (shop.folder / "migrations/2_waljet.up.sql").read_text().strip() == service.waljet("schema").strip()


@pytest.mark.long
def test_the_steps_of_the_dockerfile_build_the_program(service: Service, tmp_path: Path) -> None:
    """An empty folder plays the image, so the test needs no Docker."""
    shop = module_for(tmp_path, service, service.postgres.url(ROLE))
    image = tmp_path / "image"
    image.mkdir()
    [dockerfile] = re.findall(r"```dockerfile\n(.*?)```", PAGE, re.DOTALL)
    for instruction, *words in map(str.split, dockerfile.splitlines()):
        if instruction == "RUN":
            shop.run(f"cd {image}; {' '.join(words)}")
        elif instruction == "COPY":
            (target := image / words.pop()).mkdir(exist_ok=True)
            for source in (shop.folder / word for word in words):
                if source.is_dir():
                    shutil.copytree(source, target, dirs_exist_ok=True)
                else:
                    shutil.copy(source, target)
    assert (image / "shop").is_file()


@pytest.mark.long
def test_the_programs_of_the_page_pass_their_test_and_bill_an_order(service: Service, tmp_path: Path) -> None:
    url = service.postgres.url(ROLE)
    shop = module_for(tmp_path, service, url)
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute(TABLES)
        shop.run('test -z "$(gofmt -l .)"; go test .; go build')
        with shop.started("./shop") as worker:
            waljet.publish(connection, "order.created", "from-go", {"total": 7}, alone=True)
            query = "SELECT total FROM invoice WHERE order_id = 'from-go'"
            worker.wait_until("to bill the order", lambda: connection.execute(query).fetchall() == [(7,)])
    assert worker.exit_code == 0


@pytest.mark.long
def test_they_also_pass_with_the_newest_pgx(service: Service, tmp_path: Path) -> None:
    """It adds methods to its interfaces, and waljetpgx implements some of those."""
    url = new_database(service, "with_newest_pgx")
    with psycopg.connect(url) as connection:
        connection.execute(waljet.schema() + TABLES)
    module_for(tmp_path, service, url).run("go get github.com/jackc/pgx/v5@latest; go mod tidy; go test .")


@pytest.mark.long
def test_goose_creates_the_tables(service: Service, tmp_path: Path) -> None:
    shop = module_for(tmp_path, service, new_database(service, "with_goose"))
    shop.write("migrations/00001_shop.sql", f"-- +goose Up\n{TABLES}\n")
    shop.run(commands_with("00002_waljet.sql"))
    # The third one stands for the migration after an upgrade.
    shop.run("cp migrations/00002_waljet.sql migrations/00003_waljet.sql")
    shop.run(f'{GOOSE} -dir migrations postgres "$DATABASE_URL" up; go test .')


@pytest.mark.long
def test_golang_migrate_creates_the_tables(service: Service, tmp_path: Path) -> None:
    shop = module_for(tmp_path, service, new_database(service, "with_migrate"))
    shop.write("migrations/1_shop.up.sql", TABLES)
    shop.run(commands_with("2_waljet.up.sql"))
    shop.run(f'{MIGRATE} -path migrations -database "$DATABASE_URL" up; go test .')


@pytest.mark.long
def test_sqlc_reads_the_migrations_and_its_code_takes_a_handlers_transaction(service: Service, tmp_path: Path) -> None:
    url = new_database(service, "with_sqlc")
    with psycopg.connect(url) as connection:
        connection.execute(waljet.schema() + TABLES)
    shop = module_for(tmp_path, service, url)
    shop.write("migrations/00001_shop.sql", f"-- +goose Up\n{TABLES}\n")
    shop.run(commands_with("00002_waljet.sql"))
    shop.write("sqlc.yaml", SQLC_SETTINGS)
    shop.write("queries.sql", QUERIES)
    shop.write("sqlc_test.go", TEST_WITH_SQLC)
    shop.run(f"CGO_ENABLED=0 {SQLC} generate; go mod tidy; go test -run TestQueries .")
