//! This package only contains tests.
