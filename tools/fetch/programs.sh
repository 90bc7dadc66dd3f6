# A part of tools.sh: the programs that tests, lints and benchmarks need beside the two servers.

# find_program VARIABLE NAME [CHECK]
find_program() { { printenv "$1"; candidates "$2"; } | first_that "${3:-version}"; }

# Since Debian 13, promtool is a package of its own.
get_prometheus() { obtain find_prometheus "system promtool prometheus" "system prometheus"; }
find_prometheus() { { printenv WALJET_PROMETHEUS; candidates promtool | sed 's|/promtool$||'; } | first_that has_prometheus; }
has_prometheus() { version "$1/promtool" && version "$1/prometheus"; }

get_pgbouncer() { obtain "find_program WALJET_PGBOUNCER pgbouncer" "system pgbouncer"; }

get_wrk() {
    obtain "find_program WALJET_WRK wrk" "system wrk" || die "there is no wrk: install it, or set WALJET_WRK"
}

# 0.9.128 is the last version that compiles with the oldest supported Rust.
get_nextest() {
    obtain "find_program WALJET_NEXTEST cargo-nextest is_recent_nextest" "conda cargo-nextest-0.9.132" \
        "cargo cargo-nextest-0.9.128 --no-default-features --features default-no-update" ||
        die "there is no cargo-nextest: install it (cargo install --locked cargo-nextest), or set WALJET_NEXTEST"
}

# Versions before 0.9.100 do not understand .config/nextest.toml.
is_recent_nextest() { version "$1" | grep -Ev '^0\.9\.[0-9]{1,2}$'; }

get_mutants() {
    obtain "find_program WALJET_MUTANTS cargo-mutants is_pinned_mutants" "cargo cargo-mutants-$mutants_version" ||
        die "there is no cargo-mutants $mutants_version: install it, or set WALJET_MUTANTS"
}

# Another version makes other mutants, so a seed would choose another sample.
mutants_version=27.1.0
is_pinned_mutants() { [ -x "$1" ] && "$1" mutants --version | grep -F " $mutants_version"; }

get_mdbook() {
    obtain "find_program WALJET_MDBOOK mdbook is_recent_mdbook" "conda mdbook-0.5.2" ||
        die "there is no mdBook 0.5: install it (cargo install --locked mdbook@0.5.2), install micromamba, or set WALJET_MDBOOK"
}

# Other versions do not understand the settings in deploy/site.
is_recent_mdbook() { version "$1" | grep '^0\.5\.'; }

get_shellcheck() {
    obtain "find_program WALJET_SHELLCHECK shellcheck is_pinned_shellcheck" "system shellcheck" "conda shellcheck-0.11.0" ||
        die "there is no ShellCheck 0.11: install it, install micromamba, or set WALJET_SHELLCHECK"
}

# Each version has other warnings.
is_pinned_shellcheck() { version "$1" | grep '^0\.11\.'; }

# Prints the directory with Debezium Server's runner and its lib directory.
get_debezium_server() {
    name=debezium-server-3.6.0
    artifact=io.debezium:debezium-server-dist:3.6.0.Final:tar.gz
    sha256=901ce7b0b75b4dafaac4aa57dac6dfcad5937f96fb7159e25d22759bbf5192e4
    obtain "find_fetched maven_archive/$name" "maven_archive $name $artifact $sha256" ||
        die "cannot fetch Debezium Server, which needs Maven (Debian: apt-get install maven) and 2 GB of disk space"
}

get_java() {
    obtain find_java "conda openjdk-25" || die "there is no Java 25 or later: install it, install micromamba, or set WALJET_JAVA"
}
find_java() { { printenv WALJET_JAVA; candidates java; printf '%s\n' /usr/lib/jvm/*/bin/java; } | first_that is_recent_java; }
is_recent_java() { version "$1" | grep -E '^(2[5-9]|[3-9][0-9])'; }

# get_package PACKAGE: prints the folder with its programs.
get_package() {
    unpacked=$(obtain "find_fetched system/$1" "system $1") || die "apt-get cannot fetch the package $1 on this machine"
    echo "$unpacked/bin"
}

# find_fetched SOURCE/NAME
find_fetched() { [ -e "$cache/fetched/$1/.complete" ] && echo "$cache/fetched/$1"; }
