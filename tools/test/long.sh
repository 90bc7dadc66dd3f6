# A part of ./test: the long forms.

all_simulations='package(waljet-pipeline) & kind(test) | test(simulation::)'
polling_simulation='package(waljet-pipeline) & kind(test) & test(/^polling::/)'
fault_schedules='test(/^soak::/)'
further_incidents='test(/^incidents::long::/)'
all_recipes='test(_recipes_pass) | test(killed_and_frozen_processes) | test(consumers::lost_store::)'
outage=test_a_provider_that_is_down_gets_few_calls_and_then_all_events
years=conformance/test_year.py
# The long tests of these files keep all cores busy, or generate files in the clone that other tests read.
files_that_run_alone='/test_(examples|faults|first_invoice|go|install|providers|readme|two_services_under_load)\.py'

# Each of these is a function.
forms_with_servers='heavy soak matrix incidents poll recipes workers streaming newest webhooks year real hosts containers debezium mutants'

# long [NAME [ARGUMENT...]]
long() {
    case ${1:-} in
    '') side_by_side each_form_with_servers simulations_in_idle_time && return ;;
    heavy | soak | workers | newest | real | hosts | containers | debezium | mutants) ;;
    simulations | matrix | incidents | poll | recipes | streaming | webhooks | year) [ $# = 1 ] || die "--long $1 takes no arguments" ;;
    *) die "there is no long form $1; the names are: simulations $forms_with_servers" ;;
    esac
    "$@"
}

# Each form runs in a subshell, so that its variables do not reach the next one. It fails only if it cannot begin.
each_form_with_servers() {
    left_to_other_forms="$fault_schedules | $further_incidents | $all_recipes"
    for form in $forms_with_servers; do
        ("$form") || fail "the start of the long form $form"
    done
}

# They need only the CPU, while the other forms often wait.
simulations_in_idle_time() {
    niceness=10
    simulations
}

# heavy [ARGUMENT...]
heavy() {
    use_everything release
    NEXTEST_TEST_THREADS=$((cores + 1))
    stage "the long Rust tests" rust --profile long --workspace --filterset "not default() - (${left_to_other_forms:-none()})" "$@"
}

simulations() {
    use_tools --nextest
    NEXTEST_TEST_THREADS=$cores
    seeds=${WALJET_SIM_SEEDS:-2000}
    stage "the simulations, with $seeds seeds" simulate "$seeds" "($all_simulations) - ($polling_simulation)"
    seeds=${WALJET_SIM_SEEDS:-5000}
    stage "the simulation of polling, with $seeds seeds" simulate "$seeds" "$polling_simulation"
}

# simulate SEEDS FILTER: runs the simulations of the filter in an optimized build.
simulate() {
    export WALJET_SIM_SEEDS="$1"
    rust --profile long --cargo-profile simulation -p waljet-pipeline -p waljet-dispatch -p waljet-deliver \
        -p waljet-stream --filterset "$2"
}

# soak [MINUTES [ARGUMENT...]]
soak() {
    [ $# != 0 ] || set -- 10
    case ${1:-} in '' | *[!0-9]*) die "soak wants a number of minutes, as in ./test --long soak 10" ;; esac
    # The runs go one after the other, and each prints what it has done.
    export WALJET_SOAK_MINUTES="$1" NEXTEST_TEST_THREADS=1 NEXTEST_SUCCESS_OUTPUT=immediate
    shift
    use_everything release
    stage "the random fault schedules" integration --profile long --filterset "$fault_schedules" "$@"
}

matrix() {
    use_everything release
    ./tools.sh --matrix >"$work/matrix" || die "a server is missing (see above)"
    seen=
    while read -r pg nats; do
        export "${pg?}" "${nats?}"
        set -- delivery::mixed_transactions_arrive_once_and_in_order_on_the_newest_servers
        # These depend only on PostgreSQL, so they run once for each of its versions.
        case "$seen " in
        *" $pg "*) ;;
        *)
            seen="$seen $pg"
            set -- "$@" privileges::the_documented_privileges_are_enough \
                pages::install::the_install_page_leads_from_fresh_servers_to_the_first_event \
                init::a_producer_may_use_the_sequences_of_column_defaults \
                first_time::an_event_takes_effect_once_at_each_isolation_level
            if [ "$(postgres_major "$WALJET_PG_BIN")" -ge 19 ]; then
                set -- "$@" upgrades::postgres_19::the_default_wal_level_is_enough \
                    upgrades::postgres_19::a_publication_that_excepts_the_outbox_is_reported_and_its_events_follow
            fi
            ;;
        esac
        pg=$("$WALJET_PG_BIN/postgres" --version | sed 's/^[^0-9]*/PostgreSQL /; s/ (.*//')
        nats=$("$WALJET_NATS_SERVER" --version | sed 's/: v/ /')
        stage "$pg with $nats" each_of "$@" </dev/null
    done <"$work/matrix"
}

incidents() {
    use_everything release
    # Debian and Ubuntu ship this version.
    old=$(./tools.sh --nats 2.10) || die "no nats-server 2.10 (see above)"
    export WALJET_OLD_NATS_SERVER="${old#*=}"
    stage "the table of incidents on further servers" integration --profile long --filterset "$further_incidents"
}

poll() {
    use_everything release
    export WALJET_SOURCE=poll
    suites=$(sed '/^#/d' integration/tests/polling/suites)
    for version in 14 15 18; do
        WALJET_PG_BIN=$(postgres_folder "$version") || die "no PostgreSQL $version (see above)"
        # shellcheck disable=SC2086 # several words
        stage "polling on PostgreSQL $version" integration --profile long -- $suites
    done
}

streaming() {
    use_everything release
    export WALJET_STREAMING_ROUNDS="${WALJET_STREAMING_ROUNDS:-200}"
    set -- integration --profile long --filterset 'test(/^(postgres::)?streaming::/)'
    stage "streaming on the newest PostgreSQL" "$@"
    WALJET_PG_BIN=$(postgres_folder 14) || die "no PostgreSQL 14 (see above)"
    stage "streaming on PostgreSQL 14" "$@"
}

recipes() {
    # Each test runs up to four consumers at once. With all languages together, a consumer cannot even connect in time.
    export WALJET_RECIPES=long NEXTEST_TEST_THREADS="$cores" NEXTEST_SUCCESS_OUTPUT=final
    use_everything release
    stage "the recipes" integration --profile long --filterset "$all_recipes"
}

webhooks() {
    export WALJET_WEBHOOKS=long NEXTEST_SUCCESS_OUTPUT=final
    use_everything release
    stage "webhooks under faults" integration --profile long -- webhooks::many::
}

year() {
    use_servers
    use_program release
    keep_files_in_memory
    # A year mostly waits for leases to end, so several run at once. But the writers of ten years fill two slow cores.
    stage "a year in twenty minutes" pytest --only-long --numprocesses=$((cores < 5 ? cores * 2 + 1 : 10)) -rP "$years" -k sixty
    stage "the incidents of a year after an upgrade" pytest --only-long --numprocesses=2 -rP "$years" -k 'not sixty'
}

# real [ARGUMENT...]
real() {
    use_servers
    use_program release
    keep_files_in_memory
    # The scenarios mostly wait for the timers of Patroni and NATS, so many run at once.
    stage "beside real servers" pytest --only-long --numprocesses=8 -raP conformance/real_servers.py "$@"
    [ $# != 0 ] || stage "the commands for the client nats" pytest --long conformance/test_nats_commands.py
}

# hosts [ARGUMENT...]
hosts() {
    use_servers
    use_program release
    keep_files_in_memory
    # The four sites mostly wait for timeouts, so they run at once.
    stage "hosts that vanish" pytest --only-long --numprocesses=4 -raP conformance/test_hosts.py "$@"
    [ $# = 0 ] || return 0
    install_libraries
    stage "the workers of each language on such hosts" pytest --only-long -raP conformance/test_vanished_hosts.py
}

# containers [ARGUMENT...]
containers() {
    # Without root, nothing is fetched or built, and the tests report why they are skipped.
    if [ "$(id -u)" = 0 ]; then
        use_tools --containers
        use_tools --nats 2.15
        use_program release
        keep_files_in_memory
    fi
    stage "the image, the Compose files and the pods" pytest --only-long -raP --durations=0 conformance/containers.py "$@"
}

# debezium [ARGUMENT...]
debezium() {
    use_tools --debezium-server
    use_servers
    use_program release
    keep_files_in_memory
    stage "replacing Debezium Server, and going back" pytest --only-long -raP conformance/debezium_server.py "$@"
}

# mutants [NAME...]
mutants() {
    use_tools --mutants
    use_servers
    keep_files_in_memory
    stage "the mutation tests${*:+ of $*}" run_mutants "$@"
}

run_mutants() { tools/mutants/run --folder "$target/mutants" --results "$stage/results" "$@"; }

# workers [ARGUMENT...]
workers() {
    if [ $# != 0 ]; then
        chosen_clients release --long -rP "$@"
        return
    fi
    use_servers
    use_program release
    install_libraries
    side_by_side long_tests_of_libraries outage_of_a_provider
    stage "the heavy tests of TypeScript" typescript heavy
    stage "projects with Jest, bundlers and frameworks of Node" typescript projects
}

long_tests_of_libraries() {
    # If they cannot be listed, the stage says why. The years and the hosts have their own forms.
    listed=$(clients/conformance/run --only-long --ignore="$years" --collect-only -q) || listed=conformance::
    listed=$(echo "$listed" | sed -n 's/::.*//p' | sort -u | grep -v '_hosts\.py$')
    for file in $(echo "$listed" | grep -E "$files_that_run_alone"); do
        stage "the long tests of clients/$file" pytest --only-long -raP -k "not $outage" "$file"
    done
    files=$(echo "$listed" | grep -Ev "$files_that_run_alone")
    # shellcheck disable=SC2086 # several words
    stage "the other long tests in Python" parallel_pytest $((cores + 1)) --only-long -raP $files
}

# It only waits, for ten minutes.
outage_of_a_provider() { stage "the outage of a provider" pytest --only-long -rP -k "$outage"; }
