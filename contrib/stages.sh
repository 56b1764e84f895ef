#!/usr/bin/env bash
# Runs make targets one after another, even if some fail, and then lists the result, the duration and the
# failed tests of each. The output of each is kept in ./build/tests.
# Usage: bash contrib/stages.sh TARGET ...     Targets joined with "+" run at the same time.
set -uo pipefail
logs=build/tests
mkdir -p $logs
exec 9<$logs
flock --nonblock 9 || { echo "another run is using $logs; wait for it, or use another clone" >&2; exit 75; }
: >$logs/summary
unset PYTEST_ADDOPTS RUN # a leftover value could leave out tests

record() { printf '%-16s %-6s %3d:%02d\n' "$1" "$2" $(($3 / 60)) $(($3 % 60)); }

list_failures() {
    { grep -E '^(FAILED|ERROR) test' "$1" || grep -B 4 '^make.*\*\*\*' "$1"; } | sed 's/^/    /'
    echo "    output: $1"
}

run_stage() {
    local stage=$1 log=$logs/$1.log started=$SECONDS result=passed report
    printf '\n== make %s\n' "$stage"
    make --no-print-directory --keep-going "$stage" 8>&- 9<&- 2>&1 | tee "$log" || result=FAILED
    report=$(
        record "$stage" $result $((SECONDS - started))
        [ $result = passed ] || list_failures "$log"
        sed -En 's/^([0-9]+ (passed|failed|skipped).*) in [0-9].*/    tests: \1/p' "$log"
    )
    cat <<<"$report" >>$logs/summary # one write, because another stage may end now
    [ $result = passed ]
}

# A pipeline, unlike a background job, stops at Ctrl-C. Each stage writes to descriptor 8 instead of the pipe.
run_together() {
    case $1 in
    *+*) run_stage "${1%%+*}" >&8 | run_together "${1#*+}" </dev/null ;;
    *) run_stage "$1" ;;
    esac
}

result=passed
for stages; do
    run_together "$stages" 8>&1 || result=FAILED
done
record total $result $SECONDS >>$logs/summary
printf '\n== Summary\n'
cat $logs/summary
[ $result = passed ]
