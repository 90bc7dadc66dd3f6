# A part of ./test: the plain run, `--all`, and tests that the user chooses.

crates_and_guarantees() {
    use_everything debug
    # Each test program is named, so that the large one with the other integration tests is not even built. With fewer
    # packages than the whole workspace, cargo would turn on other features, and build the dependencies again.
    set -- --workspace --lib --bin waljet --bin waljet-demo --example definitions --test guarantees
    for file in crates/*/tests/*.rs crates/*/tests/*/main.rs; do
        set -- "$@" --test "$(basename "${file%/main.rs}" .rs)"
    done
    prepare "building the tests" cargo test --locked --no-run "$@" || finish
    keep_files_in_memory
    export WALJET_SIM_SEEDS="${WALJET_SIM_SEEDS:-10}"
    stage "crates and guarantees" rust "$@" --filterset 'default()'
}

all() {
    # Without tzdata, every zone is UTC. Plain ./test does not need it.
    [ "$(TZ=Europe/Berlin date +%z)" != +0000 ] ||
        die "the tests of timers need time zones such as Europe/Berlin (Debian and Ubuntu: apt-get install tzdata)"
    use_everything debug
    side_by_side build_all_tests install_libraries
    keep_files_in_memory
    # Alone, each half leaves cores idle whenever its tests wait for leases, and at its end.
    side_by_side all_of_rust all_of_libraries
}

# .ci/run builds the same targets in advance. After a failure, the libraries can still be tested.
build_all_tests() { build "the tests" --workspace --tests --example conformance-worker --keep-going || :; }

# This happens before the tests, so that their time limits do not include it. If it fails, the tests say why.
install_libraries() { prepare "installing the packages for Python, Node and Go" install_packages; }

install_packages() {
    # The tests write no bytecode, so each of their hundreds of workers would compile the library again.
    environment=$(clients/conformance/environment) && "$environment/bin/python" -m compileall -q clients/python/src || :
    clients/typescript/run ready || :
    clients/go/run ready || :
}

all_of_rust() {
    # It sets no WALJET_SIM_SEEDS: with fewer seeds than its own, a simulation does not check that every incident has occurred.
    stage "Rust" rust --workspace --filterset 'default()'
    stage "a crash test on PostgreSQL 14" on_postgres_14
    stage "the examples in Rust's documentation" rust_documentation
}

# Node runs one test at a time. So it comes first, while the Rust tests keep the cores busy.
all_of_libraries() {
    stage "TypeScript" typescript test
    stage "TypeScript with compilers" typescript slow
    stage "Python, Go and conformance" parallel_pytest $((cores * 2))
}

# The oldest servers of the other tests have PostgreSQL 15, as Debian 12 does. But 14 is supported, too.
on_postgres_14() {
    WALJET_PG_BIN=$(postgres_folder 14) || return 1
    each_of delivery::mixed_transactions_arrive_once_and_in_order_on_the_newest_servers \
        postgres::streaming::random::a_slot_with_streaming_and_one_without_give_the_same_messages_at_the_same_positions
}

# chosen_rust ARGUMENT...
chosen_rust() {
    use_tools --nextest
    check_options "$@" || die "neither ./test nor cargo-nextest takes these arguments; see ./test --help"
    use_servers
    # With a package among the arguments, only that one is built.
    arguments=" $* "
    case "${arguments%% -- *} " in *" -p"* | *" --package"*) ;; *) set -- --workspace "$@" ;; esac
    case $* in --workspace* | *waljet-integration*) use_program "${WALJET_TEST_PROFILE:-debug}" ;; esac
    # They may be long ones.
    export NEXTEST_PROFILE="${NEXTEST_PROFILE:-long}"
    stage "the chosen tests" rust "$@"
}

# chosen_clients debug | release ARGUMENT...
chosen_clients() {
    use_servers
    use_program "$1"
    shift
    # pytest runs in the folder `clients`, but the shell completes paths from the root.
    for argument; do
        shift
        set -- "$@" "${argument#clients/}"
    done
    stage "the chosen tests of pytest" pytest "$@"
}
