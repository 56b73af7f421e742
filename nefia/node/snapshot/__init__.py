"""Takes, sends, installs and repairs snapshots."""
