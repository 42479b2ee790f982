//! Tests of authentication at the listeners.
