"""Wire and storage formats for messages and features. This package does not depend on nodes or encoders."""
