"""Client requests, whichever transport carries them: encoder selection, validation and accounting."""
