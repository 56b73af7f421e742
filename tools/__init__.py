"""What writes documents from the code, so that they cannot differ; tests compare them.

python -m tools.manual > packaging/nefia.1
python -m tools.commands
python -m tools.admin_api
python -m tools.configuration
"""
