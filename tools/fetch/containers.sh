# A part of tools.sh: what ./test --long containers needs. No image is pulled from a registry.

# Prints the directory into which Podman and its helper programs are unpacked.
get_podman() {
    packages='podman buildah crun conmon netavark aardvark-dns catatonit iptables busybox-static debootstrap'
    packages="$packages golang-github-containers-common golang-github-containers-image"
    unpacked=$(obtain "find_fetched system/podman" "system $packages") || die "apt-get cannot fetch Podman on this machine"
    echo "$unpacked/root"
}

get_compose() {
    unpacked=$(obtain "find_fetched conda/docker-compose-2.40.1" "conda docker-compose-2.40.1") ||
        die "cannot fetch Docker Compose, which needs micromamba or conda"
    echo "$unpacked/bin/docker-compose"
}

# conda-forge's build brings its own libraries, so the directory that this prints works in any image.
get_portable_postgres() {
    obtain "find_fetched conda/postgresql-18" "conda postgresql-18" || die "cannot fetch PostgreSQL 18 from conda-forge"
}

# Neither Debian nor conda-forge has a package of it.
get_nats_cli() {
    unpacked=$(obtain "find_fetched go/natscli-0.4.0" "go natscli-0.4.0 github.com/nats-io/natscli/nats") ||
        die "cannot build the NATS command-line client, which needs Go or micromamba"
    echo "$unpacked/bin/nats"
}

# Prints the root directory of a minimal Debian system, from which the tests build stand-ins for the base images.
get_debian() {
    debootstrap=$(get_podman) || exit 1
    unpacked=$(obtain "find_fetched debootstrap/bookworm" "debootstrap bookworm") || die "debootstrap cannot install Debian 12"
    echo "$unpacked/root"
}

# from_debootstrap SUITE
from_debootstrap() {
    say "installing a minimal Debian $1 into $folder (once, about a minute of CPU time)"
    # debootstrap mounts /proc in the new system. In a private mount namespace, that mount cannot outlive an interrupted run.
    mkdir "$folder" && DEBOOTSTRAP_DIR=$debootstrap/usr/share/debootstrap unshare --mount \
        "$debootstrap/usr/sbin/debootstrap" --variant=minbase --include=gosu,ca-certificates "$1" "$folder/root" >/dev/null &&
        rm -rf "$folder"/root/var/cache/apt/archives/*.deb "$folder/root/var/lib/apt/lists" "$folder/root/usr/share/doc"
}
