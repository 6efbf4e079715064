"""Allow one user per address, whatever its case. Both steps run while the shop serves, and resume after a crash."""

from raftdoc import Database


def up(db: Database) -> None:
    db["users"].update_many({"email": {"$regex": "[A-Z]"}}, [{"$set": {"email": {"$toLower": "$email"}}}])
    # If two users share an address, this fails and names them. Merge them, and migrate again.
    db["users"].change_index("email_1", unique=True)
