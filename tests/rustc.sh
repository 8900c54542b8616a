#!/bin/sh
# A RUSTC_WRAPPER that builds the largest unit test binaries without optimization. Each is a second copy of its library,
# which takes minutes to optimize and seconds to test. A cargo profile cannot tell the two apart.
case "${CARGO_CRATE_NAME:-}" in
  detcd_io | detcd_services | detcd_node)
    case " $* " in *" --test "*) exec "$@" -C opt-level=0 ;; esac
    ;;
esac
exec "$@"
