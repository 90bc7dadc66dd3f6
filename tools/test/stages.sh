# A part of ./test: runs stages, and prints the summary.
#
# Each stage has a temporary folder $stage. Its file `results` has a line for each test: `passed`, `failed NAME`, or
# `skipped REASON`. The folder $reports stays until the same stage runs again.

die() {
    echo "test: $*" >&2
    exit 1
}

begin() {
    started=$(date +%s)
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' HUP INT TERM
    touch "$work/summary" "$work/results"
}

# note TEXT: prints a line now, and again in the summary.
note() { echo "test: $*" | tee -a "$work/summary" >&2; }

# cost SINCE FILE: describes the time since that second, and the CPU time that `times` has written to the file.
cost() {
    awk -F '[ms ]+' -v took=$(($(date +%s) - $1)) '
        { cpu += 60 * ($1 + $3) + $2 + $4 }
        END { printf "%d s, with %d s of CPU time\n", took, cpu }' "$2"
}

# measured COMMAND...: runs it in a subshell, so that it changes no variable, and sets $took.
measured() {
    measured_since=$(date +%s) times_file=$(mktemp "$work/times.XXXXXX")
    (
        ("$@") && measured_status=0 || measured_status=$?
        times >"$times_file"
        exit "$measured_status"
    ) && measured_status=0 || measured_status=$?
    took=$(cost "$measured_since" "$times_file")
    return "$measured_status"
}

# prepare WHAT COMMAND...: builds or installs something. A failure counts as a failed test.
prepare() {
    if measured with_progress "$@"; then
        note "done: $1, in $took"
    else
        fail "$1"
        return 1
    fi
}

# fail WHAT: counts a failure outside of any stage.
fail() {
    note "FAILED: $1"
    echo "failed $1" >>"$work/results"
}

# stage NAME COMMAND...: runs one part, and notes its results for the summary. Exit code 77 means that it cannot run here.
stage() {
    stage_name=$1 stage=$(mktemp -d "$work/stage.XXXXXX")
    reports=$target/test-results/$(printf %.100s "$1" | tr -cs '[:alnum:].' - | tr '[:upper:]' '[:lower:]')
    shift
    echo "test: $stage_name" >&2
    rm -rf "$reports"
    mkdir -p "$reports"
    touch "$stage/results"
    export TEST_LOGS="$reports/logs"
    measured "$@" && stage_status=0 || stage_status=$?
    if [ "$stage_status" = 0 ] && grep -q ^passed "$stage/results"; then
        note "passed: $stage_name, in $took"
    elif [ "$stage_status" = 0 ] || [ "$stage_status" = 77 ]; then
        note "skipped: $stage_name"
        [ -s "$stage/results" ] || echo "skipped all of the stage \"$stage_name\"" >"$stage/results"
    else
        note "FAILED: $stage_name, in $took; see $reports"
        # A build or a runner can fail without a failed test.
        grep -q ^failed "$stage/results" || echo "failed $stage_name" >>"$stage/results"
    fi
    cat "$stage/results" >>"$work/results"
}

# counted COMMAND...: runs a test runner that writes $stage/junit.xml, adds that report to the results, and keeps it.
counted() {
    "$@" && runner_status=0 || runner_status=$?
    if [ -e "$stage/junit.xml" ]; then
        awk -f tools/test/junit.awk "$stage/junit.xml" >>"$stage/results"
        runners=$((${runners:-0} + 1))
        mv "$stage/junit.xml" "$reports/junit-$runners.xml"
    fi
    return "$runner_status"
}

# side_by_side FIRST SECOND: runs two functions at once.
side_by_side() {
    side=$(mktemp -d "$work/side.XXXXXX")
    touch "$side/output"
    # Each progress bar would overwrite the lines of the other function.
    export NEXTEST_HIDE_PROGRESS_BAR=true CARGO_TERM_PROGRESS_WHEN=never
    # This is a pipe and not `&`, because a command in the background ignores Ctrl-C.
    {
        ("$2") >>"$side/output" 2>&1 </dev/null || fail "$2"
        touch "$side/has-ended"
    } | { follow_side <"$side/output" >&2; } | { ("$1") </dev/null || fail "$1"; }
}

# It prints only whole lines, so that they do not mix with those of the other function.
follow_side() {
    line='' has_ended=''
    until [ -n "$has_ended" ]; do
        sleep 0.5
        [ ! -e "$side/has-ended" ] || has_ended=1
        while IFS= read -r piece; do
            printf '%s\n' "$line$piece"
            line=
        done
        line=$line$piece
    done
    printf %s "$line"
}

# with_progress WHAT COMMAND...: runs a command that can be silent for minutes, and says every 30 s that it still runs.
with_progress() {
    what=$1 since=$(date +%s) said=0 status_file=$(mktemp "$work/status.XXXXXX")
    shift
    echo "test: $what" >&2
    {
        {
            "$@" >&3 3>&- && status=0 || status=$?
            echo "$status" >"$status_file"
        } | until [ -s "$status_file" ]; do
            sleep 0.2
            waited=$(($(date +%s) - since))
            [ "$waited" -lt $((said + 30)) ] || { said=$waited && echo "test: still $what, after $waited s" >&2; }
        done
    } 3>&1
    return "$(cat "$status_file")"
}

# count passed | failed | skipped
count() { grep -c "^$1" "$work/results" || :; }

# finish: prints the summary, and ends with 1 if a test has failed, or with 77 if none could run.
finish() {
    times >"$work/times"
    {
        echo
        sed -n 's/^skipped //p' "$work/results" | sort | uniq -c | sed 's/^ *\([0-9]*\)/test: skipped \1:/'
        cat "$work/summary"
        sed -n 's/^failed /test: failed: /p' "$work/results"
        echo "test: took $(cost "$started" "$work/times")"
    } >&2
    echo "test: $(count passed) passed, $(count failed) failed, $(count skipped) skipped"
    [ "$(count failed)" = 0 ] || exit 1
    [ "$(count passed)" != 0 ] || exit 77
}
