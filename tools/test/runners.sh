# A part of ./test: starts the test runner of each language within a stage.

# These are no tests. Other tests start them as their processes.
child_processes='consumer_crate::processes::service leaks::start_servers_and_end_abnormally'

# nextest list | run ARGUMENT...
nextest() {
    verb=$1
    shift
    # Unless the arguments choose targets, cargo would also build the examples. Those that tests start are programs of
    # the integration tests, and the lints check the others.
    arguments=" $* "
    case "${arguments%% -- *} " in
    *" --lib "* | *" --bin"* | *" --test "* | *" --test="* | *" --tests "*) ;;
    *" --example"* | *" --bench"* | *" --all-targets "*) ;;
    *) set -- --tests "$@" ;;
    esac
    nice -n "${niceness:-0}" "$WALJET_NEXTEST" nextest "$verb" --locked --run-ignored all --ignore-default-filter "$@"
}

# check_options ARGUMENT...: fails if nextest does not know an option. With `--help`, it builds and runs nothing.
check_options() {
    for argument; do
        shift
        [ "$argument" != -- ] || set -- "$@" --help
        set -- "$@" "$argument"
    done
    "$WALJET_NEXTEST" nextest run "$@" --help >/dev/null
}

# list_rust ARGUMENT...: writes the names of the Rust tests that the arguments choose to $stage/chosen.
list_rust() {
    if with_progress "building and listing the tests" nextest list --color never "$@" >"$stage/list"; then
        [ -s "$stage/list" ] || { echo "test: no test matches; a filter is a part of a test's name, such as readback::" >&2 && return 1; }
    else
        # Exit code 2 means an option that only `run` has, such as --stress-count. Then nothing is skipped.
        [ $? = 2 ] || return 1
    fi
    # Older versions of nextest print each test program as a heading.
    awk '!/:$/ { print $NF }' "$stage/list" | sort -u >"$stage/chosen"
}

# Prints a filter for the tests whose names it reads.
filter_of_names() { sed '/^#/d; s/.*/test(=&) |/' && echo 'none()'; }

# rust ARGUMENT...: runs those Rust tests that the arguments choose, and that can run here.
rust() {
    # `cargo test` takes this option after `--`. nextest refuses it there, and `nextest list` lacks it.
    no_capture=
    for argument; do
        shift
        case $argument in --nocapture | --no-capture) no_capture=1 ;; *) set -- "$@" "$argument" ;; esac
    done
    list_rust "$@" || return 1
    find_unrunnable "$stage/chosen" | sort >"$stage/unrunnable"
    [ ! -s "$stage/chosen" ] || ! cmp -s "$stage/chosen" "$stage/unrunnable" || return 77

    case " $* " in *" -- "*) ;; *) set -- "$@" -- ;; esac
    for name in $child_processes $(cat "$stage/unrunnable"); do
        set -- "$@" --skip "$name"
    done
    echo "profile.default.junit.path = '$stage/junit.xml'" >"$stage/nextest.toml"
    # A test's servers end before it is known whether it has passed, so all tests leave their logs at first.
    TEST_LOGS=$reports/running
    counted nextest run ${no_capture:+--no-capture} --tool-config-file "waljet:$stage/nextest.toml" "$@" || :
    keep_logs_of_failed_tests
    return "$runner_status"
}

keep_logs_of_failed_tests() {
    sed -n 's/::/./g; s/^failed //p' "$stage/results" | while read -r name; do
        [ ! -d "$TEST_LOGS/$name" ] || { mkdir -p "$reports/logs" && mv "$TEST_LOGS/$name" "$reports/logs"; }
    done
    rm -rf "$TEST_LOGS"
}

# integration ARGUMENT...: the same as `rust`, but it builds only the integration tests.
integration() { rust --workspace --test guarantees --test main "$@"; }

# each_of NAME...: runs these integration tests, one by one, so that a name without a test is an error.
each_of() {
    has_failed=
    for wanted; do
        integration --cargo-quiet -- --exact "$wanted" || has_failed=1
    done
    [ -z "$has_failed" ]
}

# cargo writes no report for programs, so all examples together count as one test.
rust_documentation() {
    cargo test --workspace --locked --doc --no-fail-fast --quiet && echo passed >>"$stage/results"
}

# pytest ARGUMENT...
pytest() { counted clients/conformance/run --junit-xml="$stage/junit.xml" "$@"; }

# parallel_pytest PROCESSES [ARGUMENT...]
parallel_pytest() {
    processes=$(($1 < 12 ? $1 : 12))
    shift
    pytest --numprocesses="$processes" -q --durations=10 "$@"
}

# typescript test | slow | heavy | projects
typescript() {
    counted clients/typescript/run "$1" --test-reporter=junit --test-reporter-destination="$stage/junit.xml" </dev/null
}
