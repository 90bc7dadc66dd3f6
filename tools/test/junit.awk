# Reads a JUnit report of nextest, pytest or Node, and prints `passed`, `failed NAME` or `skipped REASON` for each test.

# Text in XML cannot contain this character, so each record begins with a tag.
BEGIN { RS = "<" }

/^testcase / {
    if (result) print result
    result = "passed"
    name = match($0, / name="[^"]*/) ? substr($0, RSTART + 7, RLENGTH - 7) : "a test without a name"
}

/^(failure|error)[ \/>]/ { result = "failed " name }

/^skipped[ \/>]/ && result == "passed" {
    reason = match($0, /message="[^"]*/) ? substr($0, RSTART + 9, RLENGTH - 9) : "no reason is given"
    result = "skipped " (/type="pytest.xfail"/ ? "expected failure: " : "") reason
}

END { if (result) print result }
