# A part of tools.sh: the cache, and the sources that fill it.
#
# Each download gets the folder $cache/fetched/SOURCE/NAME, with its programs in bin. A folder of conda-forge does not
# work after a rename. So all folders are filled in place, and count only when they have the file .complete.

# Builds of third parties are ignored until the last resort, even if the cache has them.
allowed_sources='system conda go cargo'

choose_cache() {
    if [ -n "${WALJET_TOOLS:-}" ]; then
        cache=$WALJET_TOOLS
    elif [ "$uid" = 0 ]; then
        cache=/var/cache/waljet
    else
        cache=${XDG_CACHE_HOME:-${HOME:-/tmp/waljet-home-$uid}/.cache}/waljet
    fi
    case $cache in /*) ;; *) cache=$PWD/$cache ;; esac
    [ "$uid" != 0 ] || { mkdir -p "$cache" && is_open_to_servers "$cache"; } ||
        die "the servers of root run as postgres or nobody, who cannot enter $cache; set WALJET_TOOLS to another folder"
}

# version PROGRAM: prints its version, such as 18.6. Running it also shows that it fits the machine.
version() {
    [ -x "$1" ] && "$1" --version 2>/dev/null </dev/null | sed 's/^[^0-9]*//; s/[^0-9.].*//' | grep -m 1 .
}

# candidates NAME: lists the programs of that name, in the order of their sources.
candidates() {
    if [ -z "${WALJET_IGNORE_INSTALLED:-}" ]; then
        printf '%s\n' "$(command -v "$1")" "/usr/sbin/$1" "/opt/homebrew/bin/$1"
    fi
    for kind in $allowed_sources; do
        for fetched in "$cache/fetched/$kind"/*; do
            [ ! -e "$fetched/.complete" ] || echo "$fetched/bin/$1"
        done
    done
}

# first_that CHECK [ARGUMENT...]: prints the first line of its input for which `CHECK LINE ARGUMENT...` succeeds.
first_that() (
    check=$1
    shift
    # All lines are read first, so that their writer gets no broken pipe.
    lines=$(cat)
    while IFS= read -r line; do
        "$check" "$line" "$@" >/dev/null && echo "$line" && exit 0
    done <<END
$lines
END
    exit 1
)

# obtain 'FINDER ARGUMENT...' 'SOURCE NAME ARGUMENT...'...: tries the sources in turn, until the finder prints a path.
obtain() (
    finder=$1
    shift
    $finder && exit 0
    mkdir -p "$cache" 2>/dev/null && [ -w "$cache" ] || die "cannot write to $cache; set WALJET_TOOLS to another folder"
    if command -v flock >/dev/null; then
        exec 9>"$cache/.lock"
        flock 9
    fi
    for source; do
        # shellcheck disable=SC2086 # several words
        fetch $source >&2 </dev/null && $finder && exit 0
    done
    exit 1
)

# fetch SOURCE NAME [ARGUMENT...]: lets the function from_SOURCE fill $folder.
fetch() {
    folder=$cache/fetched/$1/$2
    fill=from_$1
    shift
    [ ! -e "$folder/.complete" ] || return 0
    rm -rf "$folder"
    mkdir -p "${folder%/*}"
    "$fill" "$@" || { rm -rf "$folder" && return 1; }
    touch "$folder/.complete"
}

# from_system PACKAGE...: unpacks the packages, with the libraries that the machine lacks.
from_system() {
    command -v apt-get >/dev/null || return 1
    # The machine's own lists of packages may be missing or too old, and only root can renew them.
    if [ -z "$(find "$cache/apt/updated" -mtime -1 2>/dev/null)" ]; then
        say "reading the lists of the system's packages"
        mkdir -p "$cache/apt/lists/partial" "$cache/apt/archives/partial"
        private_apt update >/dev/null 2>&1 && touch "$cache/apt/updated"
    fi
    plan=$(private_apt --simulate --no-install-recommends install "$@" 2>/dev/null) || return 1
    say "unpacking the system's package $1 into $folder"
    mkdir -p "$folder/bin"
    # The C library works only with its own loader, so an update of it is left out.
    missing=$(echo "$plan" | awk '$1 == "Inst" && $2 ~ /^lib/ && $2 != "libc6" { print $2 }')
    # shellcheck disable=SC2086 # several packages
    (cd "$folder" && private_apt download "$@" $missing) || return 1
    for archive in "$folder"/*.deb; do
        dpkg --extract "$archive" "$folder/root" && rm "$archive" || return 1
    done
    libraries=$(printf '%s:' "$folder"/root/lib/*-linux-* "$folder"/root/usr/lib/*-linux-*)
    for program in "$folder"/root/usr/*bin/* "$folder"/root/usr/lib/postgresql/*/bin/*; do
        [ -f "$program" ] || continue
        printf '#!/bin/sh\nLD_LIBRARY_PATH="%s" exec "%s" "$@"\n' "${libraries%:}" "$program" >"$folder/bin/${program##*/}"
    done
    chmod +x "$folder"/bin/*
}

# Images for Docker turn off the index of packages. Each call would then parse all lists again.
private_apt() {
    apt-get -qq -o "Dir::State::Lists=$cache/apt/lists" -o "Dir::Cache=$cache/apt" -o Debug::NoLocking=true \
        -o Dir::Cache::pkgcache=pkgcache.bin -o Dir::Cache::srcpkgcache= \
        -o "APT::Sandbox::User=$(id -un 2>/dev/null || id -u)" -o Acquire::http::Timeout=30 "$@"
}

# from_conda PACKAGE-VERSION
from_conda() {
    conda=$(command -v micromamba || command -v conda) || return 1
    say "fetching $1 from conda-forge into $folder"
    "$conda" create --yes --quiet --prefix "$folder" --override-channels --channel conda-forge "${1%-*}=${1##*-}"
}

# from_go NAME-VERSION MODULE: Go checks the module against its public database of checksums.
from_go() {
    "$here/clients/go/run" path >/dev/null 2>&1 || return 1
    say "compiling $1 from its makers' Go module into $folder (once, about 2 minutes on 2 cores)"
    CGO_ENABLED=0 GOBIN=$folder/bin "$here/clients/go/run" go install -trimpath -ldflags='-s -w' "$2@v${1##*-}"
}

# from_cargo CRATE-VERSION [OPTION...]: these tools mostly wait for other programs, so they need no optimization.
from_cargo() {
    say "compiling $1 into $folder (once, for several minutes)"
    crate=${1%-*}@${1##*-}
    shift
    CARGO_PROFILE_DEV_DEBUG=false cargo install --locked --debug --root "$folder" --target-dir "$folder/target" "$@" "$crate" &&
        rm -rf "$folder/target"
}

# from_maven_archive NAME ARTIFACT SHA256: unpacks a tar.gz artifact, without its top-level directory.
from_maven_archive() {
    command -v mvn >/dev/null || return 1
    say "fetching $2 with Maven into $folder"
    # Later versions of the plugin also need the artifact's parent POM, which is not always available. The temporary
    # repository keeps a second copy of the archive out of the user's own.
    mkdir -p "$folder/download" && (
        cd "$folder/download" &&
            mvn --batch-mode --quiet -Dmaven.repo.local="$PWD/repository" -Dartifact="$2" -DoutputDirectory="$PWD" \
                org.apache.maven.plugins:maven-dependency-plugin:2.10:copy &&
            rm -rf repository && echo "$3  $(echo ./*.tar.gz)" | sha256sum --check --quiet &&
            tar -xzf ./*.tar.gz -C .. --strip-components=1
    ) && rm -rf "$folder/download"
}

# from_pip PINS [FOLDER]: fetches the package of tools/PINS.txt. FOLDER has its programs, unless they are in bin.
from_pip() {
    [ -f "$here/tools/$1.txt" ] && command -v python3 >/dev/null || return 1
    # Debian's Python comes without pip.
    python3 -m pip --version >/dev/null 2>&1 || (fetch system python3-pip) || return 1
    say "fetching the package of tools/$1.txt into $folder"
    PYTHONPATH=$cache/fetched/system/python3-pip/root/usr/lib/python3/dist-packages PIP_USER=0 PIP_ROOT_USER_ACTION=ignore \
        python3 -m pip install --quiet --disable-pip-version-check --no-deps --only-binary :all: --require-hashes \
        --target "$folder" -r "$here/tools/$1.txt" || return 1
    [ $# = 1 ] || { rm -rf "${folder:?}/bin" && ln -s "$2" "$folder/bin"; }
}

# from_npm postgres-MAJOR
from_npm() (
    command -v npm >/dev/null || exit 1
    say "fetching the package of tools/npm-${1##*-} into $folder"
    # The package's own install script makes links to libraries; npm would ask before it runs any script.
    cp -R "$here/tools/npm-${1##*-}" "$folder" && cd "$folder" &&
        npm ci --cache downloads --ignore-scripts --no-audit --no-fund --no-update-notifier >/dev/null && rm -rf downloads &&
        ln -s node_modules/postgres-*/native/bin bin && cd node_modules/postgres-*/ && node scripts/hydrate-symlinks.js >/dev/null
)
