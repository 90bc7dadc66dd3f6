# A part of tools.sh and of ./test.

# is_open_to_servers FOLDER: the servers of root run as another user, who has to get there.
is_open_to_servers() (
    [ "$(id -u)" = 0 ] || exit 0
    cd -P "$1" || exit 1
    while [ "$PWD" != / ]; do
        [ -n "$(find . -prune -perm -001)" ] && cd .. || exit 1
    done
)
