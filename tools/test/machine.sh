# A part of ./test: prepares the environment, the servers and the program, and finds out what this machine lacks.

# The tests and the programs that they start would obey the settings of the user's shell: another database, another level
# of logs, another language. So all machines run them with the same settings.
use_same_settings() {
    [ -z "${NO_COLOR:-}" ] || export CARGO_TERM_COLOR=never
    for name in $(env | sed -n 's/^\([A-Za-z_][A-Za-z0-9_]*\)=.*/\1/p'); do
        case $name in
        PG* | DATABASE_URL | NATS_* | OTEL_* | WALJET_*__* | RUST_LOG | NOTIFY_SOCKET | WATCHDOG_*) unset "$name" ;;
        LC_* | LANGUAGE | TZ | COLUMNS | NO_COLOR | FORCE_COLOR | CLICOLOR* | CI) unset "$name" ;;
        NODE_ENV | PYTHONPATH | PYTHONOPTIMIZE | PYTHONWARNINGS | DJANGO_*) unset "$name" ;;
        esac
    done
    export LANG=C.UTF-8 TZ=UTC RUST_BACKTRACE=1 PYTHONUNBUFFERED=1 PYTHONDONTWRITEBYTECODE=1
    # A proxy stays for fetching packages, but it cannot reach the servers of the tests.
    no_proxy=${no_proxy:-${NO_PROXY:-}}
    [ "$no_proxy" = '*' ] || no_proxy=127.0.0.1,localhost${no_proxy:+,$no_proxy}
    export no_proxy NO_PROXY="$no_proxy"
    # The servers of root run as another user, who has to reach the files of the tests.
    umask 022
    [ "$(id -u)" != 0 ] || is_open_to_all "${TMPDIR:-/tmp}" || unset TMPDIR
}

# is_open_to_all FOLDER: whether all users can enter it.
is_open_to_all() (
    cd -P "$1" || exit 1
    while [ "$PWD" != / ]; do
        [ -n "$(find . -prune -perm -001)" ] && cd .. || exit 1
    done
)

# use_tools ARGUMENT...: exports the variables that tools.sh prints.
use_tools() {
    printed=$(mktemp "$work/tools.XXXXXX")
    with_progress "running ./tools.sh $*" ./tools.sh "$@" >"$printed" ||
        die "a tool or a server is missing (see above)"
    while IFS= read -r line; do
        echo "test: $line" >&2
        export "${line?}"
    done <"$printed"
}

use_servers() { use_tools --pairs ${postgres:+"$postgres"}; }

# postgres_folder VERSION: prints the folder with the programs of that PostgreSQL, and fetches them if necessary.
postgres_folder() {
    servers=$(./tools.sh --pairs "$1") || return 1
    [ "$1" -ge 17 ] && variable=WALJET_PG_BIN || variable=WALJET_OLD_PG_BIN
    echo "$servers" | sed -n "s/^$variable=//p"
}

# Each test copies and deletes a cluster of a thousand files, which is faster in memory. Containers often have only 64 MB
# there, and some systems do not run programs from there, as the tests of pages do.
keep_files_in_memory() {
    [ -z "${TMPDIR:-}" ] && [ -w /dev/shm ] || return 0
    [ "$(df -Pk /dev/shm | awk 'NR == 2 { print $4 }')" -gt $((cores * 2 * 1024 * 1024)) ] || return 0
    grep -q ' /dev/shm .*noexec' /proc/mounts || export TMPDIR=/dev/shm
}

# build WHAT ARGUMENT...
build() {
    built=$1
    shift
    with_progress "building $built" cargo build --locked "$@" || die "the build failed"
}

# use_program debug | release: builds the program that the tests start, unless WALJET_PROGRAM names one.
use_program() {
    [ -z "${WALJET_PROGRAM:-}" ] || return 0
    case $1 in
    release) folder=release && build "the optimized program" --release -p waljet --bin waljet ;;
    # With other targets than those of ./demo, cargo would build some crates a second time.
    *) folder=debug && build "the debug program" --workspace --bin waljet --bin waljet-demo --test cli ;;
    esac
    export WALJET_PROGRAM="$target/$folder/waljet"
}

# use_everything debug | release: prepares all that an integration test may need.
use_everything() {
    use_tools --nextest
    use_servers
    use_program "$1"
}

# find_unrunnable FILE: prints those names of Rust tests in the file that cannot run here, and counts them as skipped.
#
# A test in Rust cannot skip itself: if it returned early, it would count as passed. So each line below has something that
# cannot be had everywhere, and parts of the names of the tests that need it.
find_unrunnable() {
    while read -r need parts; do
        names=$(grep -F "$(echo "$parts" | tr ' ' '\n')" "$1") || continue
        why=$(obstacle "$need" </dev/null)
        [ -z "$why" ] || for name in $names; do echo "$name $why"; done
    done >"$stage/obstacles" <<END
prometheus prometheus::
pgbouncer consumers::first_time::behind_a_pooler a_dispatcher_behind_a_pooler polling::pooler:: webhooks::polling::
browser status_page::the_page_ overview::the_page_ dev::the_page_ search::page:: webhooks::settings_page::
translations postgres::sessions::languages::
postgres-19 upgrades::postgres_19::
pg_resetwal after_four_billion
pg_upgrade upgrades::server::
pg_basebackup copies::admission::no_command_ copies::staging::a_dump_ copies::staging::a_base_backup_ copies::dev::dev_refuses_a_server_and_takes_a_dump
pg_dump servers::subscribers::the_printed_repair_
port-4222 unless_the_stream_is_on_the_default_one
small-disk soak::disk::
installed-valgrind cost::
python consumers::recipes::python_ consumers::command::python_ consumers::workers::python_ pages::tutorial::python_
python webhooks::examples::python_ webhooks::settings_page:: outbox::producers::python_
node consumers::recipes::node_ webhooks::examples::node_ pages::tutorial::typescript_ outbox::producers::node_
go consumers::recipes::go_ pages::tutorial::go_
java consumers::recipes::java_
installed-git program::test_script::
installed-go outbox::producers::go_
installed-javac outbox::producers::java_
installed-apt-get outbox::producers::java_
END
    sort -u -k 1,1 "$stage/obstacles" | while read -r name why; do
        echo "skipped $why" >>"$stage/results"
        echo "test: skipping $name: $why" >&2
        echo "$name"
    done
}

# obstacle NEED: fetches it if necessary. If it cannot be had, prints why.
obstacle() {
    case $1 in
    prometheus) [ -n "${WALJET_PROMETHEUS:-}" ] || echo "there is no Prometheus" ;;
    pgbouncer) [ -n "${WALJET_PGBOUNCER:-}" ] || echo "there is no PgBouncer" ;;
    browser) [ -n "${WALJET_CHROMIUM:-}" ] || echo "there is no Chromium; as root, ./tools.sh --install-browser installs it" ;;
    translations) [ -n "${WALJET_LANGUAGES:-}" ] || echo "there is no PostgreSQL with translations" ;;
    postgres-19) "$WALJET_PG_BIN/postgres" --version | grep -q ') 19' || echo "only for ./test --postgres 19" ;;
    pg_*) [ -x "$WALJET_PG_BIN/$1" ] || echo "this PostgreSQL has no $1" ;;
    port-4222) ! grep -qs ':107E 0*:0000 0A' /proc/net/tcp /proc/net/tcp6 || echo "another program listens on port 4222" ;;
    small-disk) can_mount 2>/dev/null || echo "the kernel does not let users mount a small disk" ;;
    installed-*) command -v "${1#installed-}" >/dev/null || echo "there is no ${1#installed-}" ;;
    # Any other failure, such as a recipe that does not compile, has to fail its tests.
    *) with_progress "fetching what the recipes in $1 need" fetch_recipes "$1" || [ $? != 77 ] ||
        echo "$1: $(tail -n 1 "$stage/why")" ;;
    esac
}

# The mount is visible only in a new namespace, which ends at once. The servers of root run as an ordinary user.
can_mount() {
    set -- unshare -Urm mount -t tmpfs none /tmp
    [ "$(id -u)" != 0 ] || set -- setpriv --reuid 65534 --regid 65534 --clear-groups "$@"
    "$@"
}

# fetch_recipes LANGUAGE
fetch_recipes() { examples/consumers/run "$1" ready >"$stage/why" 2>&1; }
