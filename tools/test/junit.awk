# Reads a JUnit report of nextest, pytest or Node, and prints `passed`, `failed` or `skipped REASON` for each test.

# Text in XML cannot contain this character, so each record begins with a tag.
BEGIN { RS = "<" }

/^testcase / {
    if (result) print result
    result = "passed"
}

/^(failure|error)[ \/>]/ { result = "failed" }

/^skipped[ \/>]/ && result != "failed" {
    reason = match($0, /message="[^"]*/) ? substr($0, RSTART + 9, RLENGTH - 9) : "no reason is given"
    result = "skipped " (/type="pytest.xfail"/ ? "expected failure: " : "") reason
}

END { if (result) print result }
