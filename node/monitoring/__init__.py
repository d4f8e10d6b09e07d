"""Health, time saved and traffic history, for the dashboard, the metrics and the command line."""
