useradd --system --create-home --skel /dev/null --home-dir /var/lib/shop shop
python3 -m venv /srv/shop/venv
/srv/shop/venv/bin/pip install django gunicorn
