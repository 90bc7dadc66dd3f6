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
    is_open_to_servers "${TMPDIR:-/tmp}" || unset TMPDIR
}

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

use_servers() {
    # tools.sh would put an old version only into the oldest pair, but most tests start the other pair.
    if [ -n "$postgres" ] && [ "$postgres" -le 16 ]; then
        WALJET_PG_BIN=$(postgres_folder "$postgres") || die "no PostgreSQL $postgres (see above)"
        export WALJET_PG_BIN
    fi
    use_tools "$versions" ${postgres:+"$postgres"}
}

# postgres_folder VERSION: prints the folder with the programs of that PostgreSQL, and fetches them if necessary.
postgres_folder() {
    if servers=$(./tools.sh --postgres "$1"); then
        echo "${servers#*=}"
        return
    fi
    servers=$(./tools.sh --exact "$1") || return 1
    [ "$1" -ge 17 ] && variable=WALJET_PG_BIN || variable=WALJET_OLD_PG_BIN
    echo "$servers" | sed -n "s/^$variable=//p"
}

# postgres_major FOLDER
postgres_major() { "$1/postgres" --version | sed 's/^[^0-9]*//; s/[^0-9].*//'; }

# nats_minor PROGRAM
nats_minor() { "$1" --version | cut -d . -f 2; }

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
    prepare "building $built" cargo build --locked "$@"
}

# use_program debug | release: builds the program that the tests start, unless WALJET_PROGRAM names one.
use_program() {
    if [ -n "${WALJET_PROGRAM:-}" ]; then
        echo "test: WALJET_PROGRAM=$WALJET_PROGRAM" >&2
        return
    fi
    case $1 in
    release)
        folder=release
        # The tests of costs count allocations by the names of functions, so the program keeps its symbols.
        build "the optimized program" --release -p waljet --bin waljet --config profile.release.package.waljet.strip=false
        ;;
    # With other targets than those of ./demo, cargo would build some crates a second time.
    *) folder=debug && build "the debug program" --workspace --bin waljet --bin waljet-demo --test cli ;;
    esac || die "no test can run without the program"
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
# A test in Rust cannot skip itself: if it returned early, it would count as passed. So needs.txt lists what they need.
find_unrunnable() {
    while read -r need parts; do
        case $need in '' | '#') continue ;; esac
        names=$(grep -F "$(echo "$parts" | tr ' ' '\n')" "$1") || continue
        why=$(obstacle "$need" </dev/null)
        [ -z "$why" ] || for name in $names; do echo "$name $why"; done
    done <tools/test/needs.txt >"$stage/obstacles"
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
    postgres-*) [ "$(postgres_major "$WALJET_PG_BIN")" -ge "${1#*-}" ] || echo "only for PostgreSQL ${1#*-} or later, as with ./test --postgres ${1#*-}" ;;
    nats-2.*) [ "$(nats_minor "$WALJET_NATS_SERVER")" -ge "${1#*.}" ] || echo "only for nats-server ${1#*-} or later; install it, Go or micromamba" ;;
    old-postgres) [ "$(postgres_major "$WALJET_OLD_PG_BIN")" -le 16 ] || echo "there is no PostgreSQL 14 to 16; install one, or micromamba" ;;
    old-nats) [ "$(nats_minor "$WALJET_OLD_NATS_SERVER")" -le 10 ] || echo "there is no nats-server 2.9 or 2.10; install one, Go or micromamba" ;;
    movable-time-zones) can_hide_time_zones || echo "this PostgreSQL has its own time zones, or cannot be moved" ;;
    pg_*) [ -x "$WALJET_PG_BIN/$1" ] || echo "this PostgreSQL has no $1" ;;
    previous-release) tools/previous-release --exists || echo "the history of this repository does not have the previous release" ;;
    small-disk) can_mount 2>/dev/null || echo "the kernel does not let users mount a small disk" ;;
    network-namespace) unshare --net ip link >/dev/null 2>&1 || echo "only root can create a network namespace, with unshare and ip" ;;
    installed-*) command -v "${1#installed-}" >/dev/null || echo "there is no ${1#installed-}" ;;
    # Any other failure, such as a recipe that does not compile, has to fail its tests.
    *) with_progress "fetching what the recipes in $1 need" fetch_recipes "$1" || [ $? != 77 ] ||
        echo "$1: $(tail -n 1 "$stage/why")" ;;
    esac
}

# A test copies the server, and changes the name of the folder with the time zones in that copy.
can_hide_time_zones() {
    [ "$(uname)" = Linux ] && [ -d "$WALJET_PG_BIN/../share" ] && grep -q /zoneinfo "$WALJET_PG_BIN/postgres"
}

# The mount is visible only in a new namespace, which ends at once. The servers of root run as an ordinary user.
can_mount() {
    set -- unshare -Urm mount -t tmpfs none /tmp
    [ "$(id -u)" != 0 ] || set -- setpriv --reuid 65534 --regid 65534 --clear-groups "$@"
    "$@"
}

# fetch_recipes LANGUAGE
fetch_recipes() { examples/consumers/run "$1" ready >"$stage/why" 2>&1; }
