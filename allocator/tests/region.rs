//! A program of its own, since a process has one region and uses it up.

#[global_allocator]
static ALLOCATOR: allocator::Allocator = allocator::Allocator;

#[test]
fn blocks_lie_side_by_side_and_keep_their_bytes_beyond_the_regions_end() {
    let mut before = vec![1u8; 100];
    allocator::use_region();
    let (small, large) = (vec![2u8; 24], vec![3u8; 1_000]);
    assert!(small.as_ptr().addr().abs_diff(large.as_ptr().addr()) < 4_096);
    drop(vec![0xffu8; 500]);
    assert_eq!(vec![0u8; 500], [0; 500], "a block that was used before is cleared");
    before.extend([1; 5_000]);

    // Far more than the region has, freed the oldest first, beside blocks that stay.
    let round = |byte: u8| {
        allocator::use_region();
        let blocks = [(); 30].map(|()| vec![byte; 100]);
        assert!(blocks.iter().all(|block| *block == [byte; 100]));
        blocks[29].as_ptr().addr()
    };
    let places: [usize; 200] = std::array::from_fn(|number| round(number as u8));
    // The harness has a thread that may take a block meanwhile.
    assert!(places.iter().all(|place| place.abs_diff(small.as_ptr().addr()) < 128 << 10), "{places:?}");

    let fill = |thread: usize| {
        let mut kept: Vec<(u8, Vec<u8>, Box<u128>)> = Vec::new();
        for round in 0..2_000 {
            let byte = (round * 4 + thread) as u8;
            let mut block = vec![byte; 1 + round % 97];
            if round % 3 == 0 {
                block.resize(block.len() * 5, byte);
            }
            if round % 5 != 0 {
                kept.push((byte, block, Box::new(byte.into())));
            }
        }
        kept
    };
    let threads: Vec<_> = (0..4).map(|thread| std::thread::spawn(move || fill(thread))).collect();
    for (byte, block, wide) in threads.into_iter().flat_map(|thread| thread.join().unwrap()).collect::<Vec<_>>() {
        assert!(block.iter().all(|found| *found == byte) && *wide == u128::from(byte));
        assert!((&raw const *wide).is_aligned());
    }
    assert_eq!((before, small, large), (vec![1; 5_100], vec![2; 24], vec![3; 1_000]));
}
