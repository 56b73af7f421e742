"""Small building blocks that every other package may import.

* Errors and their codes: `errors`. Causes and secrets in a program's output: `program_output`.
* Text: `text` (durations, sizes, times, addresses), `encodings`.
* Logs: `log_format`, and `log_messages` with the readable message of each event.
* Injected time and network: `clock`, `streams`. Sharing the event loop: `fairness`.
* The machine: `system`, `linux`, `memory`. Where nefia's own files are: `places`.
* `caller` tracks who made a request, `commitment` hashes the guard's secret, and `build` identifies
  the installed code.
"""
