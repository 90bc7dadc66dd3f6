# A part of ./test: the tests of the libraries with what a new project gets today, in place of the locked versions.
#
# Each stage works in a copy, so the checkout keeps its lock files and its installed packages.

# Prisma 8 is another package. The packages of Prisma 7 stay with that version, and those in `projects` with Prisma 6.
drivers_of_node='@nats-io/transport-node @types/pg drizzle-orm knex kysely pg'
frameworks_of_node='@nestjs/cli @nestjs/common @nestjs/core @nestjs/platform-express next react react-dom'

# newest [PART...]
newest() {
    [ $# != 0 ] || set -- python typescript go projects
    for part; do
        command -v "newest_$part" >/dev/null || die "--long newest wants python, typescript, go or projects"
    done
    use_servers
    use_program release
    for part; do
        stage "the newest packages: $part" "newest_$part"
    done
}

newest_python() {
    enter_copy && use_newest_runtime python || return
    # The cache would keep the versions of the first run.
    export XDG_CACHE_HOME="$work/cache"
    requirements=clients/conformance/requirements.txt
    # Linters and the rivals of benchmarks would hold other packages back.
    sed -i -E '/^(confluent-kafka|django-stubs|mypy|pgqueuer|ruff)==/d; s/==.*//' "$requirements"
    environment=$(clients/conformance/environment) && "$environment/bin/python" -m pip freeze || return
    pytest -q --numprocesses="$cores" python/tests conformance/test_fastapi.py conformance/test_sentry.py || failed=1
    adapters 'psycopg or sqlalchemy or django' && [ -z "${failed:-}" ]
}

newest_typescript() {
    enter_copy && use_newest_runtime nodejs || return
    # shellcheck disable=SC2086 # several words
    upgrade_in clients/typescript $drivers_of_node postgres drizzle-kit zod @opentelemetry/api@1 @opentelemetry/sdk-trace-node \
        @prisma/orm-postgres prisma@7 @prisma/client@7 @prisma/adapter-pg@7 @prisma/driver-adapter-utils@7 || return
    clients/typescript/run ready || return
    typescript test || failed=1
    typescript slow || failed=1
    adapters '[pg or drizzle or kysely or knex or postgres4 or prisma and not prisma6' && [ -z "${failed:-}" ]
}

newest_projects() {
    enter_copy && use_newest_runtime nodejs || return
    # shellcheck disable=SC2086 # several words
    upgrade_in clients/typescript/projects $drivers_of_node $frameworks_of_node && typescript projects
}

newest_go() {
    enter_copy && PATH=$(clients/go/run path):$PATH || return
    # The module of the ORMs imports generated code.
    (cd clients/go/conformance/orms && go tool ent generate ./ent/schema) || return
    for module in clients/go clients/go/conformance clients/go/conformance/orms; do
        wanted=$(go -C "$module" list -m -f '{{if not (or .Main .Indirect .Replace)}}{{.Path}}@latest{{end}}' -mod=mod all)
        # shellcheck disable=SC2086 # several words
        go -C "$module" get $wanted && go -C "$module" mod tidy || return
    done
    pytest -q conformance/test_go.py conformance/test_go_drivers.py || failed=1
    adapters '[go- and not race' && [ -z "${failed:-}" ]
}

# It ends with 77 where the suite cannot run, before anything new is fetched.
enter_copy() {
    clients/conformance/run --version && mkdir "$stage/copy" || return
    git ls-files -z --cached --others --exclude-standard | tar -c --null -T - --ignore-failed-read | tar -x -C "$stage/copy" &&
        cd "$stage/copy" || return
}

# use_newest_runtime python | nodejs: without micromamba, the machine's own one decides which releases can be had.
use_newest_runtime() {
    command -v micromamba >/dev/null || return 0
    [ -e "$work/$1" ] || micromamba create --yes --quiet --prefix "$work/$1" --channel conda-forge "$1" || return
    PATH=$work/$1/bin:$PATH
}

# upgrade_in FOLDER PACKAGE...: locks the newest version of each package, or of the major version that it names.
upgrade_in() {
    command -v npm >/dev/null || return 77
    folder=$1
    shift
    for package; do
        case $package in
        ?*@*) name=${package%@*} range=${package##*@} ;;
        *) name=$package && range=$(npm view --loglevel=error "$name" version) || return ;;
        esac
        echo "test: $name@$range" >&2
        sed -i "s|\"$name\": \"^\{0,1\}[0-9][^\"]*\"|\"$name\": \"$range\"|" "$folder/package.json"
    done
    rm "$folder/package-lock.json"
    (cd "$folder" && npm install --package-lock-only --ignore-scripts --no-audit --no-fund --loglevel=error)
}

# adapters EXPRESSION: runs the conformance suite's tests of each adapter whose name matches.
adapters() { pytest --long -q --numprocesses="$cores" conformance/test_adapters.py -k "$1"; }
