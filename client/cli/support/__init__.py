"""What several commands share: their client, inputs, outputs and messages."""
