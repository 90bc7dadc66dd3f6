# A part of ./test: the first two tiers, and tests that the user chooses.

first_tier() {
    use_everything debug
    side_by_side build_tests install_libraries
    keep_files_in_memory
    side_by_side first_tier_of_rust first_tier_of_libraries
}

both_tiers() {
    resumes=1
    first_tier
    resumes=
    # Alone, each half leaves cores idle whenever its tests wait for leases, and at its end.
    side_by_side second_tier_of_rust rest_of_second_tier
}

# part_of_second_tier [PART]: the short form of the second tier.
part_of_second_tier() {
    parts=8
    if [ $# = 0 ]; then
        number=$(number_of_commit) || die "git finds no commit here; name a part, such as ./test --part 3"
        set -- $((number % parts + 1))
    fi
    case $* in [1-"$parts"]) part=$1 ;; *) die "--part wants a number from 1 to $parts, such as --part 3" ;; esac
    use_everything debug
    side_by_side build_tests install_libraries
    keep_files_in_memory
    side_by_side part_of_rust part_of_libraries
    echo "this was part $part of $parts of the second tier; ./test --all runs all of it" >>"$work/summary"
}

# Each part has the tests of the recorded interfaces and formats, because any change can break those.
part_of_rust() {
    filter=$(awk "NR % $parts == $part % $parts || /^formats::/" .config/second-tier.txt | filter_of_names)
    stage "Rust, part $part of the second tier" rust --workspace --filterset "default() & ($filter)"
}

part_of_libraries() {
    stage "Python, Go and conformance, part $part of the second tier" \
        pytest_tier second $((cores + 1)) --partition="$part/$parts"
}

# It comes from the hash of the files, so that a new message, or a merge that changes no file, keeps the number.
number_of_commit() { tree=$(git rev-parse 'HEAD^{tree}') && echo $((0x$(echo "$tree" | cut -c 1-6))); }

build_tests() { build "the tests" --workspace --tests --example conformance-worker; }

# This happens before the tests, so that their time limits do not include it. If it fails, the tests say why.
install_libraries() {
    echo "test: installing the packages for Python, Node and Go" >&2
    # The tests write no bytecode, so each of their hundreds of workers would compile the library again.
    environment=$(clients/conformance/environment) && "$environment/bin/python" -m compileall -q clients/python/src || :
    clients/typescript/run ready || :
    clients/go/run ready || :
}

second_tier_filter() { filter_of_names <.config/second-tier.txt; }

# It sets no WALJET_SIM_SEEDS: with fewer seeds than its own, a simulation does not check that every incident has occurred.
first_tier_of_rust() {
    stage "Rust, first tier" rust --workspace --filterset "default() - ($(second_tier_filter))"
}

first_tier_of_libraries() {
    stage "Python, Go and conformance, first tier" pytest_tier first $((cores * 2))
    stage "TypeScript, first tier" typescript test
}

second_tier_of_rust() {
    stage "Rust, second tier" rust --workspace --filterset "default() & ($(second_tier_filter))"
}

rest_of_second_tier() {
    stage "Python, Go and conformance, second tier" pytest_tier second $((cores + 1))
    stage "TypeScript, second tier" typescript slow
    stage "the examples in Rust's documentation" rust_documentation
    stage "a crash test on PostgreSQL 14" on_postgres_14
}

# pytest_tier TIER PROCESSES [ARGUMENT...]
pytest_tier() {
    tier=$1 processes=$(($2 < 12 ? $2 : 12))
    shift 2
    pytest --tier="$tier" --numprocesses="$processes" -q --durations=10 "$@"
}

# The oldest servers of the other tests have PostgreSQL 15, as Debian 12 does. But 14 is supported, too.
on_postgres_14() {
    if ! WALJET_PG_BIN=$(postgres_folder 14); then
        [ "$versions" != --exact ] || return 1
        echo "skipped there is no PostgreSQL 14; install it or micromamba" >>"$stage/results"
        return 77
    fi
    each_of delivery::mixed_transactions_arrive_once_and_in_order_on_the_newest_servers \
        postgres::streaming::random::a_slot_with_streaming_and_one_without_give_the_same_messages_at_the_same_positions
}

fast() {
    export WALJET_SIM_SEEDS="${WALJET_SIM_SEEDS:-10}"
    use_tools --nextest
    # Each test program is named, so that the two with servers, of integration and testbed, are not even built.
    set -- --workspace --lib --bins --example definitions --test simulations
    for file in crates/*/tests/*.rs; do
        set -- "$@" --test "$(basename "$file" .rs)"
    done
    # These are the only unit tests that start servers.
    stage "the tests without servers" rust "$@" --filterset 'default() - test(/::(access|repeated|clean_up_lock|readback)_tests::/)'
}

# chosen_rust ARGUMENT...
chosen_rust() {
    # With a package among the arguments, only that one is built.
    arguments=" $* "
    case "${arguments%% -- *} " in *" -p"* | *" --package"*) ;; *) set -- --workspace "$@" ;; esac
    case $* in *cost* | *measured* | *bounds* | *memory*) profile=release ;; *) profile=debug ;; esac
    case $* in
    --workspace* | *waljet-integration*) use_everything "${WALJET_TEST_PROFILE:-$profile}" ;;
    *) use_tools --nextest && use_servers ;;
    esac
    # They may be heavy ones.
    export NEXTEST_PROFILE="${NEXTEST_PROFILE:-long}"
    stage "the chosen tests" rust "$@"
}

# chosen_clients debug | release ARGUMENT...
chosen_clients() {
    use_servers
    use_program "$1"
    shift
    stage "Python, Go and conformance" pytest "$@"
}
