"""Points, lines and polygons, on the sphere and in the plane. Pure.

    shape = parse_geometry({"type": "Point", "coordinates": [13.4, 52.5]})
    SpatialRelation(SphericalCap(center, 0.01), needs_all=True).is_satisfied_by(shape, spend)

    nearness       the distance of a document from a point
    relations      whether a shape is within a region, or intersects it
    geojson        parses values into shapes; `pairs` parses coordinates
    validity       polygon validation, with the same result on every replica
    plane          boxes, circles and polygons in the plane
    sphere         lines, rings, polygons and caps on the sphere
    edges          the edges of a line, and which of them come close to each other
    vectors        points on the sphere, and the arcs between them
    trigonometry   platform-independent sine, cosine and arc tangent

A point on the sphere is a unit vector, and an edge is the shorter arc of a great circle. So the date line and the poles
need no special handling. A shape on the sphere includes its boundary.

No library is used: apply needs results that never change, and neither spherely nor s2geometry has wheels for all of
raftdoc's platforms. Planar geometry needs only three short functions.
"""
