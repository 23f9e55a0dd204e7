"""The `Core` state machine, which routes events and messages, and its status records."""
