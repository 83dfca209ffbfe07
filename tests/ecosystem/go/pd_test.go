package ecosystem

import (
	"context"
	"math"
	"os"
	"testing"

	"github.com/pingcap/kvproto/pkg/keyspacepb"
	"github.com/stretchr/testify/require"
	pd "github.com/tikv/pd/client"
	"github.com/tikv/pd/client/clients/router"
	pdhttp "github.com/tikv/pd/client/http"
	"github.com/tikv/pd/client/opt"
)

func (c *cluster) pd(options ...opt.ClientOption) pd.Client {
	client := must(pd.NewClient(c.endpoints(), pd.SecurityOption{}, options...))
	c.t.Cleanup(client.Close)
	return client
}

func startsOf(regions ...*router.Region) (keys []string) {
	for _, region := range regions {
		keys = append(keys, string(region.Meta.StartKey))
	}
	return keys
}

func TestPlacementDriver(t *testing.T) {
	c := start(t, 3)
	client := c.pd()
	members := 3
	// Under `cargo xtask cluster entry`, the client sees an entry port as the only member.
	if os.Getenv("FERRITE_ENTRY_CONTROL") != "" {
		members = 1
	}
	require.Len(t, must(client.GetAllMembers(ctx)), members)
	require.EqualValues(t, 100, must(client.SplitRegions(ctx, bs("b", "c", "d"))).FinishedPercentage)
	c.settle()

	for name, options := range map[string][]opt.ClientOption{
		"regions":              nil,
		"regions by a stream":  {opt.WithEnableRouterClient(true)},
		"regions of followers": {opt.WithEnableFollowerHandle(true), opt.WithForwardingOption(true)},
	} {
		t.Run(name, func(t *testing.T) {
			client, anyone := c.pd(options...), opt.WithAllowFollowerHandle()
			// Often enough for every member to be asked.
			for range 6 {
				region := must(client.GetRegion(ctx, b("c"), anyone, opt.WithBuckets()))
				require.Contains(t, region.Meta.Peers, region.Leader)
				require.Equal(t, []string{"c", "b", "c"}, startsOf(
					region, must(client.GetPrevRegion(ctx, b("c"), anyone)), must(client.GetRegionByID(ctx, region.Meta.Id, anyone))))
				require.Nil(t, must(client.GetRegionByID(ctx, 1<<50, anyone)))
				require.Equal(t, []string{"", "b"}, startsOf(must(client.ScanRegions(ctx, b("a"), b("c"), 10, anyone))...))
				ranges := []router.KeyRange{{StartKey: b("a"), EndKey: b("aa")}, {StartKey: b("cc")}}
				require.Equal(t, []string{"", "c", "d"},
					startsOf(must(client.BatchScanRegions(ctx, ranges, 10, anyone, opt.WithOutputMustContainAllKeyRange()))...))
			}
		})
	}
	t.Run("stores", func(t *testing.T) {
		stores := must(client.GetAllStores(ctx, opt.WithExcludeTombstone()))
		require.Len(t, stores, 3)
		require.Equal(t, stores[0].Address, must(client.GetStore(ctx, stores[0].Id)).Address)
		_, err := client.GetStore(ctx, 1<<50)
		// By these words the region cache tells a store that is gone.
		require.ErrorContains(t, err, "invalid store ID")
	})
	t.Run("timestamps", func(t *testing.T) {
		through := c.pd()
		require.NoError(t, through.UpdateOption(opt.EnableTSOFollowerProxy, true))
		var last int64
		for i := range 3000 {
			limited, cancel := context.WithTimeout(ctx, patience)
			physical, logical, err := []pd.Client{client, through}[i%2].GetTS(limited)
			cancel()
			require.NoError(t, err)
			require.Greater(t, physical<<18+logical, last)
			last = physical<<18 + logical
		}
		_, _, err := client.GetMinTS(ctx)
		require.NoError(t, err)
	})
	t.Run("safe points", func(t *testing.T) {
		physical, _, err := client.GetTS(ctx)
		require.NoError(t, err)
		held := uint64(physical-1000) << 18
		require.LessOrEqual(t, must(client.UpdateServiceGCSafePoint(ctx, "backup", 1000, held)), held)
		// As TiDB's collector does it.
		require.Equal(t, held, must(client.UpdateServiceGCSafePoint(ctx, "gc_worker", math.MaxInt64, uint64(physical)<<18)))
	})
	t.Run("pages", func(t *testing.T) {
		pages := pdhttp.NewClient("test", c.endpoints())
		defer pages.Close()
		require.Len(t, must(pages.GetMembers(ctx)).Members, 3)
		require.NotEmpty(t, must(pages.GetLeader(ctx)).ClientUrls)
		require.Len(t, must(pages.GetHealthStatus(ctx)), 3)
		stores := must(pages.GetStores(ctx)).Stores
		require.Equal(t, "Up", must(pages.GetStore(ctx, uint64(stores[2].Store.ID))).Store.StateName)
		require.EqualValues(t, 4, must(pages.GetRegions(ctx)).Count)
		region := must(pages.GetRegionByKey(ctx, b("c")))
		require.Len(t, must(pages.GetRegionByID(ctx, uint64(region.ID))).Peers, 3)
		some := pdhttp.NewKeyRange(b("b"), b("d"))
		require.EqualValues(t, 2, must(pages.GetRegionsByKeyRange(ctx, some, 10)).Count)
		require.Equal(t, 2, must(pages.GetRegionStatusByKeyRange(ctx, some, false)).Count)
		require.Equal(t, "REPLICATED", must(pages.GetRegionsReplicatedStateByKeyRange(ctx, some)))
		require.EqualValues(t, 3, must(pages.GetReplicateConfig(ctx))["max-replicas"])
		require.Equal(t, 3, must(pages.GetAllPlacementRuleBundles(ctx))[0].Rules[0].Count)
		require.NotEmpty(t, must(pages.GetSchedulers(ctx)))
		require.NotEmpty(t, must(pages.GetClusterVersion(ctx)))
		require.NotEmpty(t, must(pages.GetPDVersion(ctx)))
		require.NotNil(t, must(pages.GetHotWriteRegions(ctx)))
		require.True(t, must(pages.GetClusterStatus(ctx)).IsInitialized)
	})
}

func TestKeyspaces(t *testing.T) {
	c := start(t, 1, "--api-version", "v2")
	c.ctl("keyspace", "create", "shop", "--id", "7")
	client := c.pd()
	shop := must(client.LoadKeyspace(ctx, "shop"))
	require.Equal(t, []any{uint32(7), keyspacepb.KeyspaceState_ENABLED}, []any{shop.Id, shop.State})
	require.Len(t, must(client.GetAllKeyspaces(ctx, 0, 10)), 2)
	_, err := client.LoadKeyspace(ctx, "nobody")
	require.ErrorContains(t, err, "ENTRY_NOT_FOUND")
}
