# A part of ./test: runs stages, remembers those that have passed, and prints the summary.
#
# Each stage has a folder $stage. Its file `results` has a line for each test: `passed`, `failed`, or `skipped REASON`.

die() {
    echo "test: $*" >&2
    exit 1
}

begin() {
    started=$(date +%s)
    resumes=
    work=$(mktemp -d)
    trap 'rm -rf "$work"' EXIT
    trap 'exit 130' HUP INT TERM
    touch "$work/summary" "$work/results"
    files_at_start=$(hash_of_files)
}

# It covers uncommitted changes, too. It is empty without git, and then no stage is remembered.
hash_of_files() {
    [ -e .git ] && git rev-parse --git-dir >/dev/null 2>&1 || return 0
    git ls-files -z --cached --others --exclude-standard | xargs -0 cksum 2>/dev/null | sort | git hash-object --stdin
}

# record_of NAME: prints the path of the file that has the results of this stage once it has passed.
# With other servers, seeds or tools, a stage does not run the same tests, so it has another record.
record_of() {
    printf '%s' "$target/passed/$files_at_start/"
    {
        echo "$1"
        env | grep '^WALJET_' | sort
        rustc --version
        for tool in python3 npm go javac valgrind; do command -v "$tool" || :; done
    } | cksum | tr ' ' -
}

# stage NAME COMMAND...: runs one part, and notes its results for the summary. Exit code 77 means that it cannot run here.
stage() {
    stage_name=$1 stage_start=$(date +%s) stage=$(mktemp -d "$work/stage.XXXXXX") record=$(record_of "$1")
    shift
    if [ -n "$resumes" ] && [ -e "$record" ]; then
        cat "$record" >>"$work/results"
        echo "passed earlier, with the same files: $stage_name" >>"$work/summary"
        return
    fi
    echo "test: $stage_name" >&2
    # An earlier pass must not hide a failure of this run.
    rm -f "$record"
    touch "$stage/results"
    # In a subshell, so that a stage cannot change the variables of the next one.
    ("$@") && stage_status=0 || stage_status=$?
    if [ "$stage_status" = 0 ] && grep -q ^passed "$stage/results"; then
        echo "passed: $stage_name, in $(($(date +%s) - stage_start)) s"
        remember_stage
    elif [ "$stage_status" = 0 ] || [ "$stage_status" = 77 ]; then
        echo "skipped: $stage_name"
        [ -s "$stage/results" ] || echo "skipped all of the stage \"$stage_name\"" >"$stage/results"
    else
        echo "FAILED: $stage_name"
        # A build or a runner can fail without a failed test.
        grep -q ^failed "$stage/results" || echo failed >>"$stage/results"
    fi >>"$work/summary"
    cat "$stage/results" >>"$work/results"
}

# If a file was changed during the run, it is not known which version has passed.
remember_stage() {
    [ -n "$files_at_start" ] && [ "$(hash_of_files)" = "$files_at_start" ] || return 0
    mkdir -p "${record%/*}"
    cp "$stage/results" "$record"
}

# counted COMMAND...: runs a test runner that writes $stage/junit.xml, and adds that report to the results.
counted() {
    rm -f "$stage/junit.xml"
    "$@" && runner_status=0 || runner_status=$?
    [ ! -e "$stage/junit.xml" ] || awk -f tools/test/junit.awk "$stage/junit.xml" >>"$stage/results"
    return "$runner_status"
}

# side_by_side FIRST SECOND: runs two functions at once. The output of the second one is shown when the first has ended.
side_by_side() {
    side=$(mktemp -d "$work/side.XXXXXX")
    touch "$side/output"
    # This is a pipe and not `&`, because a command in the background ignores Ctrl-C.
    {
        ("$2") >>"$side/output" 2>&1 </dev/null || touch "$side/has-failed"
        touch "$side/has-ended"
    } | {
        ("$1") </dev/null || touch "$side/has-failed"
        follow_side <"$side/output"
    }
    [ ! -e "$side/has-failed" ] || exit 1
}

follow_side() {
    until [ -e "$side/has-ended" ]; do
        cat
        sleep 0.5
    done
    cat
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
    {
        echo
        sed -n 's/^skipped //p' "$work/results" | sort | uniq -c | sed 's/^ *\([0-9]*\)/test: skipped \1:/'
        sed 's/^/test: /' "$work/summary"
        echo "test: took $(($(date +%s) - started)) s"
    } >&2
    echo "test: $(count passed) passed, $(count failed) failed, $(count skipped) skipped"
    [ "$(count failed)" = 0 ] || exit 1
    [ "$(count passed)" != 0 ] || exit 77
}
