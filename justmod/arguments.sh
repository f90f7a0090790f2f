# Sourced by each recipe that has named parameters, with their number in $fixed. Leaves the remaining options in "$@".
#
# `just` fills the parameters by position, so an option may have landed in one of them. If so, tools/recipes/arguments.py
# prints a command that runs the recipe again, with each word in its place.

. "$root/justmod/nohup.sh" # This shell may have to wait for a whole installation.

may_be_misplaced() {
    position=0
    for word; do
        position=$((position + 1))
        case $word in
        [A-Za-z]*=*) return 0 ;;
        -*) [ "$position" -gt "$fixed" ] || return 0 ;;
        esac
    done
    return 1
}

if may_be_misplaced "$@"; then
    rerun=$("$root/justmod/python" -m tools.recipes.arguments "$just" "$module$0" "$@") || exit
    eval "$rerun"
fi
# Logs record their command (tools/course/facts.py).
export MADKV_RECIPE="$module$0"
for word; do
    MADKV_RECIPE="$MADKV_RECIPE
$word"
done
shift "$fixed"
# Older versions of `just` require a default for the options, which arrives as one empty argument.
[ "$*" ] || set --
