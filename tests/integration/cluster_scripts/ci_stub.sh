#!/bin/sh
# Stand in for every program that .ci/run starts, and log each call. The one that equals STUB_FAIL fails.
call="${0##*/} $*"
echo "$call" >>"$STUB_STATE/calls"
[ "$call" != "${STUB_FAIL:-}" ] || exit 1
case $call in
  "make --question"*) exit 1 ;;
  "cluster build") touch "$STUB_STATE/built" ;;
  "cluster up") [ -e "$STUB_STATE/built" ] && touch "$STUB_STATE/up" ;;
  "cluster down") rm -f "$STUB_STATE/up" ;;
  "cluster status" | "cluster exec"*) [ -e "$STUB_STATE/up" ] ;;
  "python tests/e2e/build_images.py"*) echo "export E2E_OPERATOR_IMAGE=operator E2E_REDUCER_IMAGE=reducer" ;;
  "micromamba create"*actionlint*) mkdir -p "$5/bin" && ln -s "$0" "$5/bin/actionlint" ;;
esac
