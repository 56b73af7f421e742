# litestream.yml in /etc
logging: {level: warn}
socket: {enabled: true, path: /var/lib/shop-sqlite/litestream.sock}
dbs:
  - path: /var/lib/shop-sqlite/db/db.sqlite3
    replica: {path: /var/nas/replica}
