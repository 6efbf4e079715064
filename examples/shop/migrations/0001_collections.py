"""Create the collections and their indexes."""

from raftdoc import Database


def up(db: Database) -> None:
    # Each merchant is a tenant. The shard key keeps its products and orders together in one shard.
    products = db.create_collection("products", {"shard_key": "merchant"})
    products.create_index([("merchant", 1), ("name", 1)])
    products.create_search_index(["name", "merchant", "price_cents"], languages={"name": "english"})
    products.create_vector_index("look", 3, similarity="euclidean")
    orders = db.create_collection("orders", {"shard_key": "merchant"})
    orders.create_index([("merchant", 1), ("user", 1), ("placed", -1)])
    db.create_collection("parcels", {"shard_key": "merchant"})

    # A worker takes the oldest job of any tenant, so each queue stays in one group.
    for queue in ("jobs", "outbox"):
        db.create_collection(queue, {"whole": True}).create_index("due")

    db.create_collection("merchants", {"whole": True})
    db["users"].create_index("email")
    db["carts"].create_index("expires", expire_after_s=0)
