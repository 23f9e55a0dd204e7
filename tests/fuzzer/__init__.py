"""The fault fuzzer, and the invariant checks that tests apply to simulations."""
