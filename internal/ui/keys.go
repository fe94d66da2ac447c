package ui

import (
	"context"

	"kvd/internal/api"
	"kvd/internal/browse"
)

func listKeys(ctx context.Context, v api.UIUser, q browse.ListRequest) (browse.Listing, error) {
	return browse.List(ctx, source{v}, q)
}
